"""Carry the traffic of processes that cannot reach each other through the serving machine."""
