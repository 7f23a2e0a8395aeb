"""Emulate limited bandwidth and latency on one host, for the `network` setting."""

from paceline.links.emulation.link_spec import NetworkSpec

__all__ = ["NetworkSpec"]
