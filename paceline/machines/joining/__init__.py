"""Connect the machines of a worker over paceline's own links, for the `machines` setting.

Read `group.py`, which forms the mesh over the connections of `client/machine_links.py`. `stage_store.py` keeps each
machine's checkpoint files.
"""
