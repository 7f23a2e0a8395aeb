"""Federated learning: sites train one model together, and their data stays with them.

The same train function runs in `simulate` on one machine, and with `serve` and `join` on real sites.

1. `settings.py` describes a study, and `messages.py` what travels in it.
2. `server/` decides the rounds, with one of the `algorithms/`. It is pure, like `paceline.protocol`.
3. `site/` trains a round. `boundary.py` lists all that leaves a site.
4. `simulation/` and `deployment/` drive the two.
5. `privacy/`, `secure_aggregation/` and `statistics/` are optional. `report/` shows the result.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from paceline.federated import partitions, privacy
    from paceline.federated.boundary import Limits
    from paceline.federated.deployment.enrolment import enrol
    from paceline.federated.deployment.joining import join
    from paceline.federated.deployment.keys import add_site, list_sites, revoke_site
    from paceline.federated.deployment.lasting_site import run_site
    from paceline.federated.deployment.serving import Federation, serve
    from paceline.federated.report import FederatedRun
    from paceline.federated.settings import Settings
    from paceline.federated.simulation import SimulatedRun, simulate
    from paceline.federated.site import FederatedWorker
    from paceline.federated.statistics import Statistics

_HOMES = {
    "simulate": "simulation",
    "serve": "deployment.serving",
    "join": "deployment.joining",
    "enrol": "deployment.enrolment",
    "run_site": "deployment.lasting_site",
    "add_site": "deployment.keys",
    "list_sites": "deployment.keys",
    "revoke_site": "deployment.keys",
    "Federation": "deployment.serving",
    "FederatedWorker": "site",
    "FederatedRun": "report",
    "SimulatedRun": "simulation",
    "Limits": "boundary",
    "Settings": "settings",
    "Statistics": "statistics",
}

__all__ = [
    "FederatedRun",
    "FederatedWorker",
    "Federation",
    "Limits",
    "Settings",
    "SimulatedRun",
    "Statistics",
    "add_site",
    "enrol",
    "join",
    "list_sites",
    "partitions",
    "privacy",
    "revoke_site",
    "run_site",
    "serve",
    "simulate",
]


def __getattr__(name: str) -> Any:
    """Import public names when they are first used, so that a process loads only its own role."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = importlib.import_module(f"{__name__}.{_HOMES.get(name, name)}")
    return getattr(module, name) if name in _HOMES else module


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
