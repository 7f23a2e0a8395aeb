"""All process-wide patches of PyTorch. `table.py` declares them, and docs/reference/patches.md explains them."""
