"""The Python side of the backend: its groups, their start and end, and their monitoring."""
