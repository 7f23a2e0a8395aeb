"""The decisions of the hub of `paceline run --ddp`.

`attempts.py` starts, stops and restarts the ranks, and `placement.py` says which node has which. `deadlock.py` notices
when all ranks wait for each other, and `store.py` is the key-value store that torchrun would provide.
"""
