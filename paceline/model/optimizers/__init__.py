"""Inspect, copy and rebuild the user's optimizers, and choose their kernels."""
