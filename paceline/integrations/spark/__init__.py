"""Train on a Spark DataFrame with `launch`, or in a `pyspark.ml` pipeline with `TorchEstimator`."""

import importlib
from typing import Any

from paceline.errors import JobError
from paceline.integrations.spark.checking import check as check
from paceline.integrations.spark.driver import INSTALL
from paceline.integrations.spark.driver import launch as launch

_HOMES = {"Partition": "partition", "TorchEstimator": "estimator", "TorchModel": "estimator"}


def __getattr__(name: str) -> Any:
    """Import classes on first use, because tasks need no PyTorch and workers need no PySpark."""
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        return getattr(importlib.import_module(f"{__name__}.{_HOMES[name]}"), name)
    except ModuleNotFoundError as error:
        raise JobError(f"{error.name} is not installed", INSTALL) from error
