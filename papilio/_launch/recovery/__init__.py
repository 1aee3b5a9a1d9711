"""Recovers a script that knows nothing of Papilio, by restarting all ranks from its checkpoint."""
