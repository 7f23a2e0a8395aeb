"""Small helpers that any package may import, such as logging, signals and PyTorch's private names."""
