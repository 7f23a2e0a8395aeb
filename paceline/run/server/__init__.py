"""The parameter server, which drives the coordinator and shard state machines over sockets.

Start with `server.py`, which builds the parts, and `router.py`, which says which part gets each message.
"""
