"""Passes in turn: each machine computes whole passes of a step that accumulates gradients, and skips the others.

A pass is the script's own call on its own batch, so nothing is inferred about the model, and no trial is needed.

1. `rotation.py` decides which machine computes each pass.
2. `black_box.py` is the usual step of Trainer and Lightning, in which a machine skips the others' batches.
3. `passes.py` is the careful path. It runs a pass, gives the other machines its output and its effects, and queues
   its backward pass. `replay.py` repeats such a pass on every machine for `torch.autograd.grad`.
   `delay_audit.py` checks that the queue changes no gradient. `model_watch.py` keeps its comparisons of a large model
   cheap, and `early_forward.py` overlaps the forward passes if `habits.py` sees the script wait for them.
   `turn.py` has the records that these share.
4. `skipped_calls.py` leaves the call of a frozen model to the owner of its pass, where `call_sites.py` allows that.
   `named_results.py` gives the other machines what they read of its output.
5. `evaluation.py` shares the batches of an evaluation.
"""
