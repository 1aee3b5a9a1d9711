"""What lets a long job run unattended: hangs, SIGTERM, and the account of its time."""
