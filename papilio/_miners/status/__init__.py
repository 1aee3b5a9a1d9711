"""The status page of a job, and its JSON twin."""
