"""Distributed training for plain PyTorch loops. Start with `launch`, `Worker` and `Job`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from paceline._version import __version__ as __version__
from paceline.utils import log

if TYPE_CHECKING:
    from paceline import nn
    from paceline.config.server_placement import Servers, servers
    from paceline.ddp.backend.gradient_hook import compress_gradients
    from paceline.errors import PacelineError
    from paceline.job import Job
    from paceline.model.file_backed import file_backed_parameters
    from paceline.policies import ASP, BSP, SSP, Quorum
    from paceline.run.api.join import join
    from paceline.run.api.launch import launch
    from paceline.run.api.serve import serve
    from paceline.run.compare.runner import compare
    from paceline.store.run import Run
    from paceline.train import lr_scaling as batch
    from paceline.train.worker import Worker

log.configure()

_HOMES = {
    "compare": "paceline.run.compare.runner",
    "compress_gradients": "paceline.ddp.backend.gradient_hook",
    "file_backed_parameters": "paceline.model.file_backed",
    "join": "paceline.run.api.join",
    "launch": "paceline.run.api.launch",
    "serve": "paceline.run.api.serve",
    "Run": "paceline.store.run",
    "PacelineError": "paceline.errors",
    "Job": "paceline.job",
    "ASP": "paceline.policies",
    "BSP": "paceline.policies",
    "SSP": "paceline.policies",
    "Quorum": "paceline.policies",
    "Servers": "paceline.config.server_placement",
    "Worker": "paceline.train.worker",
    "servers": "paceline.config.server_placement",
}
_MODULES = {
    "batch": "paceline.train.lr_scaling",
    "federated": "paceline.federated",
    "nn": "paceline.nn",
    "ray": "paceline.ray",
    "spark": "paceline.spark",
}

__all__ = [
    "ASP",
    "BSP",
    "SSP",
    "Job",
    "PacelineError",
    "Quorum",
    "Run",
    "Servers",
    "Worker",
    "batch",
    "compare",
    "compress_gradients",
    "file_backed_parameters",
    "join",
    "launch",
    "nn",
    "serve",
    "servers",
]


def __getattr__(name: str) -> Any:
    """Import public names when they are first used, so that `import paceline` is quick and does not import torch."""
    import importlib

    if name in _MODULES:
        return importlib.import_module(_MODULES[name])
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return sorted([*globals(), *_HOMES, *_MODULES])
