"""Measurements of papilio.DiLoCo on the emulated internet of bench/wan."""
