"""`FederatedRun`, the result of a simulation or of a deployed server."""

import os
from collections import Counter
from functools import cached_property
from pathlib import Path
from typing import Any

from paceline.errors import JobError
from paceline.federated import adapter, checkpoint, statistics
from paceline.federated.messages import Tensors
from paceline.federated.report import plots, text
from paceline.federated.report.history import History
from paceline.federated.report.roster import Roster
from paceline.federated.run_folder import CHECKPOINT, EVENTS, SETTINGS, SIMULATION
from paceline.federated.server import best as best_model
from paceline.federated.settings import Settings
from paceline.federated.statistics import result as statistics_file
from paceline.store.export import FILE_SUFFIXES, write_plain
from paceline.utils.user_input import read_json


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
        simulation = self.folder / SIMULATION
        names = read_json(simulation, "simulation record").get("names", []) if simulation.exists() else []
        return History(self.folder / EVENTS, Roster(names, self.settings))

    @property
    def rounds(self) -> list[dict[str, Any]]:
        """Each attempt's `round`, `status`, `sampled`, `updates`, `dropouts`, `rejected`, `metrics`, time and bytes.

        An attempt whose status is not "applied" has left the model unchanged. Unless it is `skipped`, it shares its
        number with the next one.
        """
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
    def arrays(self) -> dict[str, list[Any]]:
        """The array metrics of the last evaluation, such as `confusion`, as nested lists."""
        return self.evaluations[-1].get("arrays", {}) if self.evaluations else {}

    @property
    def sites(self) -> dict[str, dict[str, Any]]:
        """Each site's numbers of rounds, and its last `metrics` with their `metrics_round`.

        A site has `joined` an applied round with a valid update. It has `missed` a round if it was offline or dropped
        out, and a round is `rejected` if its update was invalid. A round that did not sample it counts as none of them.
        """
        return self._history.roster.sites()

    @property
    def statistics(self) -> dict[str, statistics_file.Statistics]:
        """The pooled results of `worker.statistics` and `worker.class_counts` by name. ε does not cover them."""
        return statistics.read(self.folder)

    @property
    def best(self) -> dict[str, Any] | None:
        """The `round`, `metric` and `value` of the best evaluation by `maximize` or `minimize`, or None."""
        return self._history.best

    @property
    def epsilon(self) -> float | None:
        """The client-level ε spent, or None without such a guarantee."""
        return self._history.privacy.get("epsilon")

    @property
    def example_epsilon(self) -> float | None:
        """The largest example-level ε that a site has stated, or None unless every update came from Opacus."""
        return self._history.privacy.get("example_epsilon")

    def weights(self, best: bool = False) -> Tensors:
        """Read the global model after the last closed round.

        Args:
            best: Read the model of the round `best` instead.

        Returns:
            A state dict without frozen and local layers, which the server never has.

        Raises:
            JobError: The server has no model yet, or no best model.
            SaveError: The checkpoint is damaged.
        """
        state = checkpoint.load(self.folder / CHECKPOINT)
        if not state.weights:
            raise JobError(f"the run {self.folder} has no model yet", "wait for its first round, or resume it")
        if best and not best_model.current(state, self.settings):
            fix = "set `maximize` or `minimize` to a metric that the sites report when they evaluate"
            raise JobError(f"the run {self.folder} has no best model", fix)
        weights = state.best_weights if best else state.weights
        return weights | {alias: weights[name] for alias, name in state.aliases.items()}

    def export(self, path: str | os.PathLike[str], best: bool = False) -> str:
        """Write `weights(best)`, and beside them `statistics.json` if the model needs it.

        Args:
            path: A safetensors file. For a PEFT model it may be a folder, which `PeftModel.from_pretrained` loads.
            best: Write the model of the round `best` instead of the last one.

        Returns:
            A description of what was written.

        Raises:
            JobError: The server has no model yet, or no best model.
            SaveError: The checkpoint is damaged, or `path` cannot be written.
        """
        weights = self.weights(best)
        state = checkpoint.load(self.folder / CHECKPOINT)
        path = Path(path)
        if state.adapter and path.suffix not in FILE_SUFFIXES:
            adapter.write(path, state.adapter, weights)
            note = ", as a PEFT adapter"
        else:
            write_plain(weights, path, statistics_file.header(state.run, state.declaration, state.statistics))
            is_partial = state.frozen or self.settings.local_layers
            note = ", without frozen and local layers: load it with strict=False" if is_partial else ""
        if state.statistics:
            file = statistics_file.export(path, state.run, state.declaration, state.statistics)
            note += f". The model also needs {file}, whose values are exact and not covered by ε"
        if best and state.best:
            return text.printable(f"the best global model, {text.best(vars(state.best))}{note}")
        return f"the global model after round {state.round}{note}"

    def summary(self) -> dict[str, Any]:
        """Return the report as plain values. Bytes and seconds include evaluations."""
        history = self._history
        both = self.rounds + self.evaluations
        stored = {  # Those that came with `initial_weights` have no event.
            name: {"clients": each.sites, "withheld": each.withheld, "masked": False, "inherited": True}
            for name, each in self.statistics.items()
        }
        return {
            "folder": str(self.folder),
            "simulated": (self.folder / SIMULATION).exists(),
            "status": history.end.status(history.applied >= self.settings.rounds) if history.end else "unfinished",
            "failure": (history.end and history.end.failure) or "",
            "failing_sites": history.end.fields.get("failing_sites", 0) if history.end else 0,
            "fix": history.end.fields.get("fix", "") if history.end else "",
            "algorithm": self.settings.algorithm,
            "clients": history.roster.size,
            "rounds": history.closed,
            "requested_rounds": self.settings.rounds,
            "applied_rounds": history.applied,
            "noise_only_rounds": sum(each["status"] == "applied" and not each["updates"] for each in self.rounds),
            "outcomes": dict(Counter(each["status"] for each in self.rounds)),
            **{key: sum(each[key] for each in self.rounds) for key in ("sampled", "updates", "dropouts", "rejected")},
            **{key: sum(each[key] for each in both) for key in ("seconds", "bytes_up", "bytes_down")},
            **history.privacy,
            "metrics": self.metrics,
            "metrics_round": self.evaluations[-1]["round"] if self.evaluations else None,
            "model_round": history.model_round,
            "arrays": self.arrays,
            "coverage": history.coverage(history.last_evaluation),
            "best": self.best and self.best | {"coverage": history.best_coverage},
            "training_metrics": self.rounds[-1]["metrics"] if self.rounds else {},
            "training_coverage": history.coverage(history.last_training),
            "refused_metrics": {reason: dict(sites.most_common()) for reason, sites in history.refusals.items()},
            "refused_tasks": history.limits,
            "checks": history.checks,
            "statistics": stored | history.statistics,
            "initial_site": history.initial_site,
            "sites": self.sites,
            "client_metrics": self.client_metrics,
            "busy_s": dict(history.busy_s),
            "failures": {reason: dict(clients.most_common()) for reason, clients in history.failures.items()},
        }

    def plot(self, path: str | os.PathLike[str] | None = None, metric: str | None = None) -> Path:
        """Plot a metric by round and across clients, participation, traffic, busy time, ε and the confusion matrix.

        Args:
            path: The PNG file; by default `run.png` in the run folder.
            metric: The metric to show; by default that of the best model, an accuracy, or else the first one.

        Returns:
            The file's path.

        Raises:
            JobError: No client has reported `metric`.
        """
        path = Path(path or self.folder / "run.png")
        plots.draw(self._history, self.summary(), path, metric)
        return path

    def __str__(self) -> str:
        return text.report(self.summary(), self.settings)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({str(self.folder)!r})"
