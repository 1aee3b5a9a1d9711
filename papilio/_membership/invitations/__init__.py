"""Invitations, keys and the other files of a job on the internet. None of it needs torch."""
