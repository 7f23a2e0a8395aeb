"""Live progress, results and plots of a simulated or deployed federation, all read from the server's events."""

from paceline.federated.report.progress import Progress
from paceline.federated.report.run import FederatedRun

__all__ = ["FederatedRun", "Progress"]
