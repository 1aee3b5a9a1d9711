"""A rank's training state: what belongs to it, and how it is described and encoded."""
