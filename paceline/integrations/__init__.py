"""Adapters for libraries that own the training loop. Each needs the optional extra of its name."""

from paceline.utils import posix as posix  # It raises on Windows, before any other import can fail.
