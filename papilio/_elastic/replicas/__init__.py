"""What `attach()` needs in addition when a replica has several ranks."""
