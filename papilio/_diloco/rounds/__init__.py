"""Runs a member's loops, meetings and rounds."""
