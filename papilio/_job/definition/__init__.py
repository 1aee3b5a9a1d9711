"""What all members of a job must have in common, and who differs from it."""
