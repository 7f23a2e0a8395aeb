"""Analytical model of the step time and memory of one parallelism strategy."""
