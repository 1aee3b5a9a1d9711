"""Events, metrics and status snapshots of the groups in this process."""
