"""Run jobs on real processes. Top to bottom: compare, api, launch, process, server, then script and cluster."""

from paceline import posix as posix  # It raises on Windows, before any other import can fail.
