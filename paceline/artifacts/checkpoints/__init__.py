"""The checkpoints in a run folder."""
