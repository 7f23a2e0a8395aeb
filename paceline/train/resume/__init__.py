"""Save a worker's own state in checkpoints, and restore it on resume."""
