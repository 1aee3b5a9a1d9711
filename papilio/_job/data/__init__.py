"""Which rank trains on which samples, and how a loader is made to follow that."""
