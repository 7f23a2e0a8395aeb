"""Save a worker's own state in checkpoints, and restore it on resume.

Start with `worker_state.py`. `components.py` lists what the state consists of, `checkpointer.py` writes it, and
`replay.py` loads it when the script reaches the run's position. The other modules each capture one kind of state.
"""
