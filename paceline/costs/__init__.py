"""Cost formulas for distributed training with checked `units`, and `hardware` profiles."""
