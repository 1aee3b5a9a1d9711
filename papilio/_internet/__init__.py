"""How the ranks of a job with invitations find each other, and found or enter its group."""
