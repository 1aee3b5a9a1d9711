"""An emulated internet, and the measurements and the demo that run on it."""
