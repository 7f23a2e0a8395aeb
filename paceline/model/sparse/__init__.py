"""Sparse embedding tables: the worker's module and the servers' row storage."""
