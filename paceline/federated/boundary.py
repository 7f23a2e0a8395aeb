"""The site boundary: which tasks a client accepts, and what it may send. `Site.handle` passes everything through it.

In the check, a client sends its declaration, the hashes of its script and frozen layers, and the shapes of its model.
It then sends the statistics that its script asks for, its updates with their weight, `Traits` and privacy ledger, the
metrics that its script declares, and the class of an error. One client also sends the untrained model, if the server
has none. Secure aggregation adds public keys and shares of mask secrets.
"""

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import Any

import msgspec
import torch

from paceline.errors import JobError, PacelineError, nearest
from paceline.federated import allowed
from paceline.federated import messages as m
from paceline.federated.settings import Settings

ANSWERS: dict[type[m.Message], tuple[type[m.Message], ...]] = {
    m.Check: (m.Description,),
    m.Summarize: (m.Sums,),
    m.Initialize: (m.Initial,),
    m.Train: (m.Update, m.MaskedUpdate),
    m.Evaluate: (m.Evaluation,),
    m.Finish: (),
    m.RequestKeys: (m.Keys,),
    m.RequestShares: (m.Shares,),
    m.Unmask: (m.Revealed,),
}
"""The messages that may answer each of the server's, besides `Failure` and `WantsCheck`."""

LOCAL_WORK = ("local_epochs", "local_steps", "algorithm", "codec", "local_layers")
"""The settings that change what a site computes. With `strict`, they need a rule to differ from their defaults."""


class LimitError(PacelineError):
    """The server has asked for something that the client's limits forbid."""


class BudgetError(LimitError):
    """The client has too little of its privacy budget left for another update."""


def is_out_of_budget(cause: str) -> bool:
    """Return whether a site's cause for not answering, which begins with its error's class, is a spent budget."""
    return cause.partition(":")[0] == BudgetError.__name__


class MismatchError(PacelineError):
    """The client differs from what the sites have agreed on. The server may read the text, which has no values."""


@dataclass(frozen=True)
class Limits:
    """A client's conditions for taking part. The client checks each task, and the server cannot change them.

    Args:
        max_epsilon: The largest differential privacy ε that this client spends.
        min_cohort: The fewest clients in a round. Without secure aggregation, the client relies on the server's count.
        secure_aggregation: Send only masked updates.
        local_layers: Patterns of layers that must stay at the site.
        share_initial: Whether the server may ask for the untrained model, which has no noise or mask. By default it
            may, unless `max_epsilon` or `secure_aggregation` is set.
        delta: The δ at which `max_epsilon` applies.
        trust_server_noise: Let the server's client-level noise satisfy `max_epsilon`, although the client cannot verify
            it. By default only the noise that Opacus adds at the site counts.
        min_count: The fewest rows behind a statistic, a count in a histogram or class, or reported predictions.
        share_statistics: Whether the site contributes to `worker.statistics`, which has no noise. By default it does,
            unless `max_epsilon` is set.
        allow: What the server may choose, by setting or script argument, as {"rounds": "1..100", "args.lr": "0..0.1",
            "algorithm": ["fedavg", "fedprox:*"]}. A script argument of the server is used only if it is listed.
        strict: Also refuse `local_epochs`, `local_steps`, `algorithm`, `codec` and `local_layers` unless they are
            listed or have their defaults.

    Raises:
        JobError: A limit is out of range.
    """

    max_epsilon: float | None = None
    min_cohort: int = 1
    secure_aggregation: bool = False
    local_layers: tuple[str, ...] = ()
    share_initial: bool | None = None
    delta: float = 1e-5
    trust_server_noise: bool = False
    min_count: int = 1
    share_statistics: bool | None = None
    allow: dict[str, Any] = field(default_factory=dict, hash=False)
    strict: bool = False

    def __post_init__(self) -> None:
        if self.max_epsilon is not None and not 0 < self.max_epsilon < math.inf:
            raise JobError(f"max_epsilon = {self.max_epsilon}", "give a finite number above 0")
        if not 0 < self.delta < 1:
            raise JobError(f"delta = {self.delta}", "give a number between 0 and 1, such as 1e-5")
        if type(self.min_cohort) is not int or self.min_cohort < 1:
            raise JobError(f"min_cohort = {self.min_cohort!r}", "give a number of clients, 1 or more")
        if isinstance(self.local_layers, str):
            object.__setattr__(self, "local_layers", (self.local_layers,))
        if type(self.min_count) is not int or self.min_count < 1:
            raise JobError(f"min_count = {self.min_count!r}", "give a number of rows, 1 or more")
        if not isinstance(self.allow, dict):
            raise JobError(f"allow = {self.allow!r}", 'give a dict, such as {"args.lr": "0.001..0.1"}')
        for name, rule in self.allow.items():
            if not str(name).startswith("args.") and name not in (known := list(Settings().for_clients())):
                raise JobError(f"allow has {name!r}", f"{nearest(str(name), known)} A script argument is args.{name}")
            allowed.parse(name, rule)


def ignored_args(task: m.Task, limits: Limits, own_args: Collection[str]) -> tuple[str, ...]:
    """Return the server's arguments to leave out instead of refusing them: all, with neither a rule nor a check."""
    is_lenient = task.can_opt_in and not (limits.allow or limits.strict)
    return tuple(name for name in task.args if name not in own_args) if is_lenient else ()


def admit(task: m.Task, settings: Settings, limits: Limits, own_args: Collection[str] = ()) -> None:
    """Raise LimitError if a task breaks a limit. This happens before the script reads any data."""
    if isinstance(task, m.Finish) and task.paused:
        return
    _admit_choices(task, settings, limits, own_args)
    if missing := [each for each in limits.local_layers if each not in settings.local_layers]:
        raise LimitError(f"the server would share the layers {missing}", "add them to the server's local_layers")
    if isinstance(task, m.Initialize) and not task.shapes_only:
        is_strict = limits.secure_aggregation or limits.max_epsilon is not None
        if limits.share_initial is False or (limits.share_initial is None and is_strict):
            fix = "give the server initial_weights, or set share_initial if the untrained model depends on no data"
            raise LimitError("the server asks for this site's untrained model", fix)
    if isinstance(task, m.Summarize):
        if limits.share_statistics is False or (limits.share_statistics is None and limits.max_epsilon is not None):
            fix = "set the site's share_statistics, or scale with published values"
            raise LimitError("the script asks for statistics, which have no noise and which ε does not cover", fix)
        if task.cohort < limits.min_cohort:
            raise LimitError(f"the statistics cover {task.cohort} clients, but min_cohort is {limits.min_cohort}")
    if isinstance(task, m.Train) or (isinstance(task, m.Check) and settings.rounds):
        if (fewest := min(task.cohort, settings.threshold(task.cohort))) < limits.min_cohort:
            what = f"round {task.round} may close with {fewest} clients, but this site's min_cohort is"
            raise LimitError(f"{what} {limits.min_cohort}", "raise the server's min_clients and clients_per_round")
        if limits.secure_aggregation and not settings.secure_aggregation:
            raise LimitError("this site sends no unmasked update", "turn on secure_aggregation at the server")
    if isinstance(task, m.Train) and "rounds" in limits.allow and task.round > settings.rounds:
        raise LimitError(f"the server asks for round {task.round} of {settings.rounds}")


def _admit_choices(task: m.Task, settings: Settings, limits: Limits, own_args: Collection[str]) -> None:
    for name, value in _choices(task, settings, limits, own_args):
        if (rule := allowed.rule_for(name, limits.allow)) is None:
            fix = f"leave it out at the server, or let the site's operator allow {name}"
            raise LimitError(f"the server sets {name} = {value!r:.80}, which this site does not allow", fix)
        if value not in rule:
            what = f"the server sets {name} = {value!r:.80}, but this site allows {rule}"
            raise LimitError(what, "choose such a value at the server")


def _choices(task: m.Task, settings: Settings, limits: Limits, own_args: Collection[str]) -> Iterator[tuple[str, Any]]:
    """Yield the server's values that need a rule. The check covers the schedule of all rounds."""
    for name in limits.allow:
        if not name.startswith("args."):
            yield name, getattr(settings, name)
    for name in LOCAL_WORK if limits.strict else ():
        value = getattr(settings, name)
        default = getattr(Settings, name, [])
        if name == "local_layers":  # The site's own demands need no rule.
            value = [each for each in value if each not in limits.local_layers]
        if value != default:
            yield name, value
    pairs = [*task.args.items(), *settings.scheduled(task.round).items()]
    if isinstance(task, m.Check):
        pairs += [(name, value) for name, by_round in settings.schedule.items() for value in by_round]
    yield from ((f"args.{name}", value) for name, value in pairs if name not in own_args)


def admit_secure(request: m.SecureRequest, limits: Limits) -> None:
    """Raise LimitError if a secure sum could have too few clients. `MaskingClient` enforces the threshold."""
    if isinstance(request, m.RequestShares) and request.threshold < limits.min_cohort:
        what = f"the threshold is {request.threshold} clients, but this site's min_cohort is {limits.min_cohort}"
        raise LimitError(what, "raise the server's secure_threshold")


def release(request: m.Message, answer: m.Message, limits: Limits, epsilon: float = math.inf) -> m.Message:
    """Return `answer` if it may leave the site, and raise LimitError otherwise. `epsilon` includes its cost."""
    if type(answer) not in ANSWERS[type(request)]:
        raise LimitError(f"{type(answer).__name__} is not an answer to {type(request).__name__}")
    if isinstance(answer, m.Update) and limits.secure_aggregation:
        raise LimitError("this site sends no unmasked update", "turn on secure_aggregation at the server")
    if isinstance(answer, m.Sums) and limits.secure_aggregation and not answer.is_masked:
        raise LimitError("this site sends no unmasked statistics", "turn on secure_aggregation at the server")
    if isinstance(request, m.Train) and limits.max_epsilon is not None:
        check_budget(epsilon, limits.max_epsilon, "this site")
    if isinstance(answer, m.Initial) and isinstance(request, m.Initialize) and request.shapes_only:
        return msgspec.structs.replace(
            answer, weights={name: torch.zeros_like(t) for name, t in answer.weights.items()}
        )
    return answer


def check_budget(epsilon: float, max_epsilon: float, owner: str) -> None:
    """Raise LimitError if an update has no privacy guarantee, and BudgetError if it costs too much."""
    limit = f"{owner}'s max_epsilon is {max_epsilon:g}"
    if not math.isfinite(epsilon):
        fix = "train with Opacus, or give the server a noise_multiplier, which sites accept with trust_server_noise"
        raise LimitError(f"this site's update has no noise, but {limit}", fix)
    if epsilon > max_epsilon:
        raise BudgetError(f"the update would bring ε to {epsilon:.4g}, but {limit}", "more noise allows more rounds")


def failure(round: int, error: BaseException) -> m.Failure:
    """Reduce an error to its class, because its message and traceback can quote the data. A refusal's text cannot."""
    name = type(error).__name__
    detail = str(error).encode(errors="replace").decode() if isinstance(error, LimitError | MismatchError) else ""
    is_plain = name.isascii() and name.isidentifier() and len(name) <= 80
    return m.Failure(round, name if is_plain else "Exception", detail[: m.MAX_DETAIL])
