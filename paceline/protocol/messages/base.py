"""The base class of wire messages."""

from msgspec import Struct


class Message(Struct, frozen=True, tag=True):
    """Base of every message. Each subclass names its wire `tag`, so that renaming the class keeps the protocol."""
