"""Live progress, results and plots of a simulated or deployed federation, all read from the server's events."""

from paceline.federated.report.run import FederatedRun
from paceline.federated.report.text import Progress

__all__ = ["FederatedRun", "Progress"]
