"""The `Worker` that training scripts use, and its wrappers for their optimizers and loaders. Every mode builds on it.

1. `base_worker.py` is the interface, and `worker.py` the worker of a run. `context.py` holds its parts.
2. `preparation.py` is `prepare`, and `training_phases.py` a second call of it.
3. `data/` has the loaders, and `optim/` the optimizers' wrappers, accumulation and clipping.
4. `step.py` is `optimizer.step()`. It reaches the backend through the interfaces of `exchange/`.
5. `checks/` watches the script for mistakes, and `patches/` has all that changes PyTorch.
6. `resume/` saves the script's state, and brings a restarted script back to its position.
7. `lockstep/` serves the libraries that count their own steps, through `library_loop.py`. It splits their loaders
   evenly, and gives them a process group from `collectives/`.

`sync_batch_norm.py`, `weight_average.py` and the other modules each implement the feature that they are named for.
"""
