"""Compares the replicas and their gradients at each step, and decides on repairs."""
