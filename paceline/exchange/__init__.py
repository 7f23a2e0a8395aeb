"""The worker's side of each backend: how gradients and weights are exchanged. Start with `interfaces.py`."""
