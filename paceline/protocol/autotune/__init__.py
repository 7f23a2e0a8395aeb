"""The coordinator's side of `preset = "auto"`, as a pure state machine.

`timings.py` summarizes what workers report. From that, `work_division.py` gives faster workers more of the work, and
`exchange_costs.py` finds a codec and an interval. `tuner.py` decides when to act on them, and `notices.py` explains it.
"""
