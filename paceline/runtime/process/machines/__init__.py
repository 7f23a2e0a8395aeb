"""A machine's side of the `machines` setting. Read `group.py`, then `links.py`, then `stage_store.py`."""
