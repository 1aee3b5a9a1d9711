"""Snapshots of a job with one replica, in the memory of its launchers; see docs/snapshots.md."""
