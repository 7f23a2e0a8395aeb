"""Make the ranks of a split model act as one worker of a run.

`paceline.parallel` splits a model and knows no run. This package joins it to one: `loop/` keeps the ranks' training
loops in step, and `exchange/` connects their tensors to a backend.
"""
