"""PyTorch's `ProcessGroup` on top of any way to send tensors. Library loops and `--ddp` both use it.

`collectives.py` says what each rank sends in a collective, and what it does with the tensors that it receives.
`process_group.py` turns PyTorch's methods into those, and `work.py` has the objects that their callers wait for.
"""
