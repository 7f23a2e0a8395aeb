"""The decisions of the hub of `paceline run --ddp`.

`attempts.py` places the ranks on the nodes, and stops or restarts them. `deadlock.py` notices when all ranks wait for
each other, and `store.py` is the key-value store that torchrun would provide.
"""
