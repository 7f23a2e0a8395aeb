"""Data parallelism that the script does not see: each machine computes some rows of every call of the model.

1. `divided_batch.py` handles the script's calls, and remembers which kinds of them can be divided.
2. `division.py` finds out from trial passes how a call's outputs for some rows combine into those for all.
3. `../pass_observer.py` tells it what a mean loss has counted.
4. `passes.py` runs the forward and backward passes.
5. `path_guard.py` repeats the trial when a later pass runs other code.
"""
