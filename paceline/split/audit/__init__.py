"""Compare the gradients of a shared call with those of the plain computation, without a trace in the training.

1. `../sharing/audit_schedule.py` says when an audit is due, and which updates none has covered.
2. `gradients.py` runs the audit. Each way supplies a `Rehearsal`, which computes some real rows in both forms.
3. `sketches.py` reduces each gradient to a few numbers, and compares those.
4. `operators.py` makes the passes comparable, and measures what rounding does to them.
"""
