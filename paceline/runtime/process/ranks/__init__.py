"""Connect the processes of a multi-rank worker, and end them together."""
