"""The kinds of ways. Each is one module in this folder with a subclass of `WayKind`, which `table.py` finds.

Read `base.py`, and then `everywhere.py`, which is the shortest kind.
"""
