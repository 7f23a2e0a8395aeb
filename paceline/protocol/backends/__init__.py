"""The coordinator's side of each backend (`via`). Start with `base.py`."""
