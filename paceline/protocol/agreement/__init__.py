"""Compare what must be equal on all workers, from the summaries that they attach to their messages.

`data_samples.py` and `setups.py` compare workers as they join, and `mismatch.py` decides what a difference does.
"""
