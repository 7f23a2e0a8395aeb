"""The settings of a federation. Each is a keyword, a command-line flag and a key of a TOML file."""

import dataclasses
import math
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Literal

from paceline import codecs
from paceline import job as jobs
from paceline.config import combinations, values
from paceline.errors import JobError, nearest
from paceline.federated import algorithms
from paceline.federated.secure_aggregation.fixed_point import FixedPoint
from paceline.utils.user_input import canonical, read_toml

NOT_SENT = ("script", "argv", "args", "initial_weights", "name", "runs", "log_with")
"""The settings that stay on the machine where they were given."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    """All settings of a federation.

    Raises:
        JobError: A value has the wrong type, is out of range, or contradicts another setting.

    >>> Settings(algorithm="fedprox:0.1", deadline_s="2min").deadline_s
    120.0
    """

    script: str = ""
    """A simulation's train function, as `script.py:function`. A server only names one that its sites have approved."""
    argv: list[str] = field(default_factory=list)
    """The script's command-line arguments in a simulation."""
    args: dict[str, Any] = field(default_factory=dict)
    """The values of `worker.args`. A real site takes only those that its limits allow, and its own values win."""
    schedule: dict[str, list[Any]] = field(default_factory=dict)
    """Values of `worker.args` by round, as {"lr": [0.1, 0.05]}. The last one holds for all later rounds."""
    clients: int = 2
    """The number of simulated clients, or of sites that must connect before round 1."""
    rounds: int = 10
    """The number of rounds to apply. With 0, the sites only compute statistics and evaluate the initial model."""
    check: bool | None = None
    """Compare and dry-run the sites before round 1. By default, if the script calls `declare` or pools statistics."""
    same_script: bool | None = None
    """Require the same script at all sites. By default a checked study does, and any other warns of a difference."""
    clients_per_round: int = 0
    """The cohort size, or its expectation with Poisson sampling. 0 selects all connected clients."""
    sampling: Literal["fixed", "poisson"] = "fixed"
    """Draw a cohort of fixed size, or each client independently with probability `clients_per_round / clients`."""
    min_clients: int = 1
    """The fewest valid updates with which a round changes the model."""
    deadline_s: float = 0.0
    """The time after which a client counts as a dropout of its round. With 0, only `serve`'s `timeout_s` applies."""
    on_void: Literal["auto", "pause", "skip"] = "auto"
    """For a round that cannot be applied: retry and then pause, or skip it at once. "auto" retries, and then skips."""
    max_attempts: int = 20
    """The most attempts at one round. With any other value, as in a checked study, `on_void = "auto"` pauses."""
    rejoin_s: float = 20.0
    """How long the next round waits for a site that has disconnected, if all sites take part in every round."""
    local_epochs: int = 0
    """The most passes over its data that a client makes in a round. 0 leaves that to the script."""
    local_steps: int = 0
    """The most optimizer steps that a client takes in a round. 0 leaves that to the script."""
    algorithm: str = "fedavg"
    """fedavg, fedprox, fedavgm, fedadam, fedyogi, scaffold, fednova or fedbuff, with settings as in "fedprox:0.1"."""
    aggregator: Literal["mean", "median", "trimmed_mean"] = "mean"
    """How updates are combined. The median and trimmed mean work on each coordinate and resist outliers."""
    trim: float = 0.1
    """The share of values that the trimmed mean drops at each end, rounded up to whole clients."""
    weighting: Literal["auto", "examples", "uniform"] = "auto"
    """The weight of a client's update. "auto" is its number of examples, unless another setting needs equal weights."""
    local_layers: list[str] = field(default_factory=list)
    """The parameters and buffers that never leave a client, by name as in "head.*" or as in "type:BatchNorm"."""
    codec: str = "none"
    """Compression for the updates that clients send."""
    secure_aggregation: bool = False
    """Clients mask their updates and weights, so that the server sees only the sums."""
    secure_threshold: int = 0
    """The fewest clients that must complete a round of secure aggregation. 0 means two thirds of the cohort."""
    secure_range: float = 64.0
    """The largest change of a parameter in a masked update. Larger changes saturate, with a warning."""
    secure_max_weight: float = 1e6
    """The largest weight of a masked update, in examples or tokens. A client with more drops out with an error."""
    clip_norm: float = 0.0
    """The largest L2 norm of a client's model delta. Larger ones are scaled down. 0 turns clipping off."""
    noise_multiplier: float = 0.0
    """Client-level differential privacy: each round's sum gets Gaussian noise of this many times `clip_norm`."""
    max_epsilon: float = 0.0
    """The privacy budget: client-level with `noise_multiplier`, and otherwise example-level. 0 sets no budget."""
    delta: float = 1e-5
    """The δ at which ε is stated. Keep it well below one over the number of protected clients or examples."""
    secret_sampling: bool = True
    """With `noise_multiplier`, draw cohorts in secret. Cohorts that follow from `seed` earn no credit in ε."""
    evaluate_every: int = 1
    """Clients evaluate the global model after every so many rounds, and after the last. 0 turns evaluation off."""
    evaluate_clients: int = 0
    """The cohort size of an evaluation. 0 means `clients_per_round`, but all clients after the last round, or with
    `maximize` or `minimize`."""
    maximize: str = ""
    """Keep the model with the highest value of this evaluation metric, in `best.safetensors`."""
    minimize: str = ""
    """Keep the model with the lowest value of this evaluation metric, in `best.safetensors`."""
    patience: int = 0
    """Stop after this many evaluations without a better model. 0 never stops early."""
    initial_weights: str = ""
    """A safetensors file or run folder to start from, with that run's statistics. By default a client supplies them."""
    seed: int = 0
    """The seed of client sampling and local training. Privacy noise and masks never depend on it."""
    dirichlet: Literal["by_label", "sequential"] = "by_label"
    """How the run's `partitions.dirichlet` has drawn its data. A resume of a run from 0.1.0 sets it."""
    name: str = ""
    """The name of the run folder; by default the time and the algorithm."""
    runs: str = "runs"
    """The folder that holds run folders."""
    log_with: Literal["none", "tensorboard", "mlflow", "wandb"] = "none"
    """The experiment tracker that receives the settings and metrics. Its failure never stops training."""

    def __post_init__(self) -> None:
        for name, kind in values.field_types(Settings).items():
            value = getattr(self, name)
            if name == "local_layers" and isinstance(value, str):
                value = value.replace(",", " ").split()
            value = values.convert(name, kind, value)
            least = 1 if name in ("clients", "min_clients", "max_attempts") else 0
            if kind in (int, float) and not least <= value < math.inf:
                raise JobError(f"{name} = {value}", f"give a finite number of at least {least}")
            object.__setattr__(self, name, value)
        object.__setattr__(self, "codec", values.short_form(self.codec, codecs.REGISTRY, values.SYNONYMS["codec"]))
        if self.codec == "auto":
            raise JobError("codec = 'auto' follows a link, which a federation does not measure", "use 'int8'")
        codecs.parse(self.codec)
        self._check_cohort()
        self._check_aggregation()
        self._check_secure_aggregation()
        self._check_privacy()
        self._check_schedule()
        self._check_best()

    @cached_property
    def method(self) -> algorithms.Algorithm:
        """The parsed `algorithm`."""
        return algorithms.parse(self.algorithm)

    @property
    def cohort_size(self) -> int:
        """The expected number of clients in a round."""
        return self.clients_per_round or self.clients

    @property
    def sampling_rate(self) -> float:
        """The probability that Poisson sampling selects a client."""
        return self.cohort_size / self.clients

    @property
    def uniform(self) -> bool:
        """Whether all clients that have data count equally."""
        return self.weighting == "uniform" or bool(self._needs_equal_weights())

    @property
    def best_metric(self) -> str:
        """The metric that chooses the best model, or ""."""
        return self.maximize or self.minimize

    def scheduled(self, round: int) -> dict[str, Any]:
        """Return the values of `schedule` in a round. Round 0 has those of round 1."""
        return {name: by_round[min(max(round, 1), len(by_round)) - 1] for name, by_round in self.schedule.items()}

    def threshold(self, cohort: int) -> int:
        """Return the fewest clients with which a round that has sampled `cohort` clients changes the model."""
        if not self.secure_aggregation:
            return self.min_clients
        return max(self.secure_threshold or math.ceil(2 * cohort / 3), cohort // 2 + 1, self.min_clients, 2)

    def fixed_point(self, cohort: int) -> FixedPoint:
        """Return the encoding of masked updates in a round that has sampled `cohort` clients."""
        return FixedPoint(cohort, self.secure_range, self.secure_max_weight)

    @property
    def example_budget(self) -> float:
        """The example-level ε at which sites stop sending updates, or 0."""
        return 0.0 if self.noise_multiplier else self.max_epsilon

    @classmethod
    def from_table(cls, table: Mapping[str, Any]) -> Settings:
        """Build settings from keys in any spelling, such as "Local-Steps". Later keys win. Raises JobError."""
        names = list(values.field_types(Settings))
        given = {key if key in names else canonical(key, names): value for key, value in table.items()}
        for key, value in given.items():
            if key not in names:
                if key in ("preset", "parallel", "machines") or jobs.is_parallel_key(key):
                    combinations.require("federation", jobs.job(**{key: value}))
                raise JobError(f"unknown setting {key!r}", nearest(key, names))
        return cls(**given)

    @classmethod
    def load(cls, path: str | os.PathLike[str], **changes: Any) -> Settings:
        """Read a TOML file and apply `changes`. The script is looked up beside the file first. Raises JobError."""
        table = read_toml(path, "federation file")
        script, colon, function = str(table.get("script", "")).partition(":")
        if os.path.isfile(beside := os.path.join(os.path.dirname(os.path.abspath(path)), script)):
            table["script"] = beside + colon + function
        return cls.from_table(table | changes)

    def replace(self, **changes: Any) -> Settings:
        """Return a copy with some settings changed. Raises JobError."""
        return self.from_table(self.to_table() | changes)

    def to_table(self) -> dict[str, Any]:
        """Return the plain values that `from_table` accepts."""
        return {each.name: getattr(self, each.name) for each in dataclasses.fields(self)}

    def for_clients(self) -> dict[str, Any]:
        """Return the part of `to_table` that the server sends to clients."""
        return {key: value for key, value in self.to_table().items() if key not in NOT_SENT}

    def _needs_equal_weights(self) -> str:
        """Return the name of a setting that rules out weighting by examples, if there is one."""
        if self.noise_multiplier:
            return "noise_multiplier"
        if self.method.uniform:
            return "algorithm"
        return "aggregator" if self.aggregator != "mean" else ""

    def _check_cohort(self) -> None:
        if self.clients_per_round > self.clients:
            raise self._conflict("clients_per_round", "clients", f"sample at most {self.clients} clients")
        if self.min_clients > self.cohort_size:
            other = "clients_per_round" if self.clients_per_round else "clients"
            raise self._conflict("min_clients", other, f"require at most {self.cohort_size} updates")
        if isinstance(self.method, algorithms.FedBuff):
            if self.sampling != "fixed":
                raise self._conflict("algorithm", "sampling", 'FedBuff has no cohorts: use sampling = "fixed"')
            if not self.min_clients <= self.method.buffer <= self.clients:
                fix = f'give a buffer of {self.min_clients} to {self.clients} updates, as in "fedbuff:{self.clients}"'
                raise self._conflict(
                    "algorithm", "clients" if self.method.buffer > self.clients else "min_clients", fix
                )

    def _check_aggregation(self) -> None:
        if self.trim >= 0.5:
            raise JobError(f"trim = {self.trim}", "give a share below 0.5")
        if self.trim != Settings.trim and self.aggregator != "trimmed_mean":
            raise self._conflict("trim", "aggregator", 'use aggregator = "trimmed_mean"')
        if self.aggregator != "mean" and self.method.sends_extras:
            raise self._conflict("aggregator", "algorithm", 'this algorithm needs exact sums: use aggregator = "mean"')
        if self.weighting == "examples" and (other := self._needs_equal_weights()):
            raise self._conflict("weighting", other, "leave `weighting` out, so that all clients count equally")

    def _check_secure_aggregation(self) -> None:
        if not self.secure_aggregation:
            for name in ("secure_threshold", "secure_range", "secure_max_weight"):
                if getattr(self, name) != getattr(Settings, name):
                    raise self._conflict(name, "secure_aggregation", "turn secure_aggregation on")
            return
        size = self.cohort_size
        sized_by = "clients_per_round" if self.clients_per_round else "clients"
        for other, is_unsound, fix in (
            ("aggregator", self.aggregator != "mean", 'the server sees only a sum: use aggregator = "mean"'),
            ("codec", self.codec != "none", 'masked values cannot be compressed: use codec = "none"'),
            ("algorithm", self.method.asynchronous, "masks cancel only within a cohort: use a synchronous algorithm"),
            (sized_by, size < 2, "a sum over one client hides nothing: use 2 or more"),
        ):
            if is_unsound:
                raise self._conflict("secure_aggregation", other, fix)
        if self.clip_norm > self.secure_range:  # The count of saturated values has no noise, so it must stay 0.
            raise self._conflict("clip_norm", "secure_range", f"raise secure_range to {self.clip_norm:g}")
        if self.secure_threshold and not size // 2 < self.secure_threshold <= size:
            raise self._conflict("secure_threshold", sized_by, f"give a majority: {size // 2 + 1} to {size} clients")
        self.fixed_point(size if self.sampling == "fixed" else self.clients).check()

    def _check_privacy(self) -> None:
        if not 0 < self.delta < 1:
            raise JobError(f"delta = {self.delta}", "give a number between 0 and 1, such as 1e-5")
        if self.clip_norm and self.method.sends_extras:
            raise self._conflict("clip_norm", "algorithm", "its extra tensors cannot be clipped: use another algorithm")
        for other, is_unsound, fix in (
            ("clip_norm", not self.clip_norm, "the noise is a multiple of clip_norm, so set that too"),
            ("aggregator", self.aggregator != "mean", 'the noise is sized for a sum: use aggregator = "mean"'),
            ("algorithm", self.method.asynchronous, "ε is counted by cohort: use a synchronous algorithm"),
        ):
            if self.noise_multiplier and is_unsound:
                raise self._conflict("noise_multiplier", other, fix)

    def _check_schedule(self) -> None:
        for name, by_round in self.schedule.items():
            if name in self.args:
                raise JobError(f"both args and schedule have {name!r}", "remove it from args")
            if not by_round or not all(type(value) in (bool, int, float, str) for value in by_round):
                what = f"schedule.{name} = {by_round!r:.60}"
                raise JobError(what, "give a list of plain numbers or texts, one for each round")

    def _check_best(self) -> None:
        if self.maximize and self.minimize:
            raise self._conflict("maximize", "minimize", "choose one metric")
        if self.patience and not self.best_metric:
            raise JobError(f"patience = {self.patience} needs a metric", "name one in `maximize` or `minimize`")
        if self.best_metric and self.method.asynchronous:
            fix = "its evaluations leave out the busy clients: use a synchronous algorithm"
            raise self._conflict("maximize" if self.maximize else "minimize", "algorithm", fix)
        if self.best_metric and not self.evaluate_every:
            raise self._conflict("maximize" if self.maximize else "minimize", "evaluate_every", "turn evaluation on")

    def _conflict(self, first: str, second: str, fix: str) -> JobError:
        return JobError(f"{first} = {getattr(self, first)!r} conflicts with {second} = {getattr(self, second)!r}", fix)
