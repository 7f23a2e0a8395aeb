"""`FederatedRun`, the result of a simulation or of a deployed server."""

from __future__ import annotations

import os
from collections import Counter
from functools import cached_property
from pathlib import Path
from typing import Any

from paceline.artifacts.export import write_plain
from paceline.errors import JobError
from paceline.federated import checkpoint
from paceline.federated.messages import Tensors
from paceline.federated.report import plots, text
from paceline.federated.report.history import History
from paceline.federated.run_folder import CHECKPOINT, EVENTS, SETTINGS, SIMULATION
from paceline.federated.settings import Settings


class FederatedRun:
    """A federation's run folder, finished or not. `print(run)` shows its report. The events are read on first use.

    Args:
        folder: The server's run folder.

    Raises:
        JobError: The folder holds no federation.
    """

    def __init__(self, folder: str | os.PathLike[str]) -> None:
        self.folder = Path(folder).expanduser().absolute()
        self.settings = Settings.load(self.folder / SETTINGS)

    @cached_property
    def _history(self) -> History:
        return History(self.folder / EVENTS)

    @property
    def rounds(self) -> list[dict[str, Any]]:
        """Each round's `status`, `sampled`, `updates`, `dropouts`, `rejected`, `metrics`, seconds and bytes."""
        return self._history.rounds

    @property
    def evaluations(self) -> list[dict[str, Any]]:
        """The `round` and the `metrics` of each evaluation of the global model."""
        return self._history.evaluations

    @property
    def metrics(self) -> dict[str, float]:
        """The weighted means of the last evaluation. ε does not cover them."""
        return self.evaluations[-1]["metrics"] if self.evaluations else {}

    @property
    def client_metrics(self) -> dict[str, dict[str, float]]:
        """The metrics of the last evaluation by client name."""
        return self._history.client_metrics

    @property
    def epsilon(self) -> float | None:
        """The client-level ε spent, or None without such a guarantee."""
        return self._history.privacy.get("epsilon")

    @property
    def example_epsilon(self) -> float | None:
        """The largest example-level ε that a site has stated, or None unless every update came from Opacus."""
        return self._history.privacy.get("example_epsilon")

    def weights(self) -> Tensors:
        """Read the global model after the last closed round.

        Returns:
            A state dict without frozen and local layers, which the server never has.

        Raises:
            JobError: The server has no model yet.
            SaveError: The checkpoint is damaged.
        """
        state = checkpoint.load(self.folder / CHECKPOINT)
        if not state.weights:
            raise JobError(f"the run {self.folder} has no model yet", "wait for its first round, or resume it")
        return state.weights | {alias: state.weights[name] for alias, name in state.aliases.items()}

    def export(self, path: str | os.PathLike[str]) -> str:
        """Write `weights()` to the safetensors file `path`, and return a description. Raises JobError or SaveError."""
        write_plain(self.weights(), Path(path))
        state = checkpoint.load(self.folder / CHECKPOINT)
        is_partial = state.frozen or self.settings.local_layers
        note = ", without frozen and local layers: load it with strict=False" if is_partial else ""
        return f"the global model after round {state.round}{note}"

    def summary(self) -> dict[str, Any]:
        """Return the report as plain values. Bytes and seconds include evaluations."""
        history, both = self._history, self.rounds + self.evaluations
        return {
            "folder": str(self.folder),
            "simulated": (self.folder / SIMULATION).exists(),
            "status": history.status,
            "algorithm": self.settings.algorithm,
            "clients": max(self.settings.clients, len(history.busy_s)),
            "rounds": self.rounds[-1]["round"] if self.rounds else 0,
            "outcomes": dict(Counter(each["status"] for each in self.rounds)),
            **{key: sum(each[key] for each in self.rounds) for key in ("sampled", "updates", "dropouts", "rejected")},
            **{key: sum(each[key] for each in both) for key in ("seconds", "bytes_up", "bytes_down")},
            **history.privacy,
            "metrics": self.metrics,
            "training_metrics": self.rounds[-1]["metrics"] if self.rounds else {},
            "client_metrics": self.client_metrics,
            "busy_s": dict(history.busy_s),
            "failures": {reason: dict(clients.most_common()) for reason, clients in history.failures.items()},
        }

    def plot(self, path: str | os.PathLike[str] | None = None, metric: str | None = None) -> Path:
        """Plot a metric by round and across clients, participation, traffic, busy time and ε.

        Args:
            path: The PNG file; by default `run.png` in the run folder.
            metric: The metric to show; by default an accuracy, or else the first one.

        Returns:
            The file's path.

        Raises:
            JobError: No client has reported `metric`.
        """
        path = Path(path or self.folder / "run.png")
        plots.draw(self._history, self.summary(), path, metric)
        return path

    def __str__(self) -> str:
        return text.report(self.summary())

    def __repr__(self) -> str:
        return f"{type(self).__name__}({str(self.folder)!r})"
