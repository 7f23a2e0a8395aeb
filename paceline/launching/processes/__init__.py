"""Prepare paceline's own Python processes. `paceline.supervisor` starts, watches and ends them.

1. `interpreter.py` has their command line and environment, and `fork_client.py` saves them their imports.
2. `spec.py` says what one is to do, and `control_socket.py` carries that to it.
3. `setup.py` and `exit_codes.py` run inside the process.
"""
