"""What `attach()` needs in addition when each replica is sharded over several ranks."""
