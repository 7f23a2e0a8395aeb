"""Compare what must be equal on all workers, from the summaries that they attach to their messages.

`setups.py`, `data_samples.py` and `devices.py` compare workers as they join. `weights.py` and `settings.py` compare
them during training, at the steps of `schedule.py`, and `batch_sizes.py` at the first step. `random_numbers.py`
compares what must differ instead. `mismatch.py` decides what a difference does.
"""
