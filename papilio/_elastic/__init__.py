"""Synchronous training, whose members average their gradients at each step: ``attach()``."""
