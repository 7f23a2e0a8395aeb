"""Predict a real run's step time, traffic and memory from this host's hardware profile.

Read `cpu_costs.py` for the work in a step, then `step_time.py` for the time that this work takes.
"""
