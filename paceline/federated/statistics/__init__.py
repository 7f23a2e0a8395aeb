"""Federated statistics. `query.py` reads a script's call, `sums.py` adds sites up, and `result.py` has the result."""

from paceline.federated.statistics.result import Statistics, read

__all__ = ["Statistics", "read"]
