"""The typed boundary to the backend: a group, its views, and the tables that it gathers."""
