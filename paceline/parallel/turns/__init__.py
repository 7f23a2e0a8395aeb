"""Passes in turn: each machine computes whole passes of a step that accumulates gradients, and skips the others.

A pass is the script's own call on its own batch, so nothing is inferred about the model, and no trial is needed.

1. `rotation.py` decides which machine computes each pass.
2. `passes.py` runs a pass, gives the other machines its output and its effects, and queues its backward pass.
3. `replay.py` repeats a pass on every machine for `torch.autograd.grad`.
"""
