"""The base class of wire messages."""

from paceline.utils.records import Record


class Message(Record, tag=True):
    """Base of every message. Each subclass names its wire `tag`, so that renaming the class keeps the protocol."""
