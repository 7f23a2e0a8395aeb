"""paceline's own all-reduce over shared memory and sockets."""
