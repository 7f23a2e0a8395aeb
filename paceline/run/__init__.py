"""Put a run together from the modes' packages and the shared parts. Only this package knows all modes.

1. `api/` has the entry points, such as `paceline.launch` and `paceline run`. `compare/` calls them for several methods.
2. `launcher/` opens a run on this host and supervises it, or joins one from another host.
3. `session/` is the life of one process of a run. It builds the worker that the job's mode needs.
4. `server/` is the process that hosts the coordinator, and a shard of the parameter servers.
"""

from paceline.utils import posix as posix  # It raises on Windows, before any other import can fail.
