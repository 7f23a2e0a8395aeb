"""A `torch.distributed` backend on paceline's own links, and a hook that compresses DDP's gradients.

Read it in this order:

1. `collectives.py` says what each rank sends in a collective, and what it does with the tensors that it receives.
2. `process_group.py` turns the methods of PyTorch's `ProcessGroup` into those collectives.
3. `runner.py` sends their messages, matches those that arrive, and completes the `work.py` objects that callers hold.
4. `installation.py` gives `init_process_group` this backend, and `store.py` is its key-value store.

`gradient_hook.py` uses only public collectives, so it also works on Gloo and NCCL.
"""
