"""The parts of `python -m benchmarks federated`. Each also runs alone."""
