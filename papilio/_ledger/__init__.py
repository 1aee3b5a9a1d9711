"""The signed record of what validators observed, and the scores that follow from it."""
