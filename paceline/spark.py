"""Train on a Spark DataFrame with `launch`, or in a `pyspark.ml` pipeline with `TorchEstimator`."""

from typing import Any

from paceline.integrations import spark
from paceline.integrations.spark import check, launch

__all__ = ["check", "launch"]


def __getattr__(name: str) -> Any:
    """Return `Partition`, `TorchEstimator` or `TorchModel`, whose libraries are imported on first use."""
    if name.startswith("__"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(spark, name)
