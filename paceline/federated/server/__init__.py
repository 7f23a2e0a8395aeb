"""The federated server: a state machine without a clock, socket, thread or file."""

from paceline.federated.server.rounds import Outgoing
from paceline.federated.server.server import Server
from paceline.federated.server.state import Journal, State

__all__ = ["Journal", "Outgoing", "Server", "State"]
