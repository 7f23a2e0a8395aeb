"""The `Worker` that training scripts use, and its wrappers for their optimizers and loaders."""
