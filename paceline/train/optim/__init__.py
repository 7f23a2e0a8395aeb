"""Optimizer wrappers, gradient accumulation and clipping."""
