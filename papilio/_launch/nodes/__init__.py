"""Which launcher holds which place of a job on several nodes, and which ones are spares."""
