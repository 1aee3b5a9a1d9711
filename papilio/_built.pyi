"""What CMake writes down in _built.py."""

TORCH: str
CUDA: str
CUDA_ARCHITECTURES: str
