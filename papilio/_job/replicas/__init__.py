"""What a job needs in addition when a replica has several ranks."""
