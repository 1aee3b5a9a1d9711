"""Writes, prunes and resumes the checkpoints of a job."""
