"""Predict a real run's step time, traffic and memory from this host's hardware profile."""
