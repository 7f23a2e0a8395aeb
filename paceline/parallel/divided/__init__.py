"""Data parallelism that the script does not see: each machine computes some rows of every call of the model.

1. `division.py` finds out from trial passes how a call's outputs for some rows combine into those for all.
2. `../pass_observer.py` tells it what a mean loss has counted.
3. `passes.py` runs the forward and backward passes, and sums the gradients.
4. `path_guard.py` repeats the trial when a later pass runs other code.
"""
