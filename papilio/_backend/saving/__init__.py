"""Makes the framework of an unmodified script save after a loss or a SIGTERM."""
