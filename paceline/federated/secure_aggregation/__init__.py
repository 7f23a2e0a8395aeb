"""Secure aggregation (Bonawitz et al. 2017) for an honest-but-curious server. It has had no outside audit.

`client.py` and `server.py` are state machines without a clock, socket or file. They sum vectors of 64-bit words in four
phases: keys, shares, masked vectors and unmasking. `fixed_point.py` converts updates to such words.
"""
