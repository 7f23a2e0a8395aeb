"""A process's connections to the run.

1. `connection.py` is a worker's conversation with the coordinator, over the links of `server_links.py`.
2. `join_handshake.py` enters a run, and `reconnection.py` waits for one whose link has dropped.
3. `routes.py` reaches another process, directly or through server 0. `machine_links.py` connects a machine, or a
   rank of `--ddp`, to all the others.
4. `run_files.py` writes to the run folder from any host.
"""
