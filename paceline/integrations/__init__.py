"""Adapters for libraries that own the training loop. Each needs the optional extra of its name."""
