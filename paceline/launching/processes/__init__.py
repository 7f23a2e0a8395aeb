"""Start, watch and end child processes. Start with `supervisor.py`."""
