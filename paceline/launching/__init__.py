"""Start programs, on this host and on others. Every mode uses this package.

1. `processes/` prepares the Python processes that `paceline.supervisor` starts.
2. `program/` runs the copies of an unmodified command, and `script/` loads a train function.
3. `cluster/` lets a process find its run, and `relays/` connects processes that cannot reach each other.
4. `ssh/` starts the machines of `--hosts`, and `project/` sends them the user's files.
5. `doctor/` examines a host and its connection.

`base_launcher.py` opens a run. Each of the other modules implements the flag or command that it is named for.
"""

from paceline.utils import posix as posix  # It raises on Windows, before any other import can fail.
