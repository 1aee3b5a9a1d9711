"""Members train alone for some steps, and average their progress in the background."""
