"""A `torch.distributed` backend on paceline's own links, and a hook that compresses DDP's gradients.

Read it in this order:

1. `train/collectives/` has the collectives, and the methods of PyTorch's `ProcessGroup` that call them.
2. `link_group.py` adds the rest of that class.
3. `runner.py` sends the messages of each of the `calls.py`, matches those that arrive, and completes the `Work`
   objects that callers hold. `waits.py` adds up who has waited for whom.
4. `installation.py` gives `init_process_group` this backend, and `store.py` is its key-value store.

`gradient_hook.py` uses only public collectives, so it also works on Gloo and NCCL. `step_watcher.py` tells its error
feedback which steps the program has applied.
"""
