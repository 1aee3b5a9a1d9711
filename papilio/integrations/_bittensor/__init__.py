"""The adapter for Bittensor. Its modules import the SDK only when they use it."""
