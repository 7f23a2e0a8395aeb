"""File and wire formats for weights, optimizer state and sparse tables. Nothing is pickled."""
