"""Track which processes are alive, and which may join."""
