"""The client side of a federation: `Site` answers the server by running the script with a `FederatedWorker`."""

from paceline.federated.site.site import Site
from paceline.federated.site.state import FileStore, Store
from paceline.federated.site.worker import FederatedWorker

__all__ = ["FederatedWorker", "FileStore", "Site", "Store"]
