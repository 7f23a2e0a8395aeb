"""Make the ranks of a split model act as one worker of a run.

`paceline.parallel` splits a model and knows no run. This package joins it to one. Read it in this order:

1. `ranks/` connects the processes of one host or cluster, and `machines/` connects distant ones. Both yield a mesh.
2. `loop/` keeps the ranks' training loops in step.
3. `same_result/` proves that machines train the same thing.
4. `exchange/` connects their tensors to a backend.
"""
