"""Run a federation on real hosts: site keys, the wire protocol, and the socket drivers of `Server` and `Site`."""

from paceline.utils import posix as posix  # It raises on Windows, before any other import can fail.
