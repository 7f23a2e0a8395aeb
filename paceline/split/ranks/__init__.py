"""Connect the processes of a split worker, and end them together.

Read `group.py`, which forms the mesh over the connections of `links.py`. After a failure, `root_cause.py` finds the
error to report, and `lifetime.py` ends the ranks. `checkpoint_copy.py` serves followers on other hosts.
"""
