"""Repeats a miner's steps from its evidence, and compares the result with its update."""
