"""Start and supervise a run: as local processes, as threads, or under an external launcher."""
