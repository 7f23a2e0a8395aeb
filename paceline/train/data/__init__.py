"""Shard a script's loader among the workers, and track which batches each step uses."""
