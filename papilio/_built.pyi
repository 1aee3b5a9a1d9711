"""What CMake writes down in _built.py."""

TORCH: str  # the minor versions, separated by spaces
