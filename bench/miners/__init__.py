"""Measurements of a job whose miners are clients."""
