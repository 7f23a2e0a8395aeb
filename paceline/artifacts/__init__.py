"""The run folder: checkpoints, event logs, reports and exported weights."""
