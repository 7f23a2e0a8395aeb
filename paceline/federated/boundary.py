"""The site boundary: which tasks a client accepts, and what it may send. `Site.handle` passes everything through it.

A client sends its update, its weight, the metrics that its script declares, and the class of an error. One client also
sends the untrained model, if the server has none. Secure aggregation adds public keys and shares of mask secrets.
A client that trains with Opacus also sends the ε that it has spent.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import msgspec
import torch

from paceline.errors import JobError, PacelineError
from paceline.federated import messages as m
from paceline.federated.settings import Settings

ANSWERS: dict[type[m.Message], tuple[type[m.Message], ...]] = {
    m.Initialize: (m.Initial,),
    m.Train: (m.Update, m.MaskedUpdate),
    m.Evaluate: (m.Evaluation,),
    m.Finish: (),
    m.RequestKeys: (m.Keys,),
    m.RequestShares: (m.Shares,),
    m.Unmask: (m.Revealed,),
}
"""The messages that may answer each of the server's, besides `Failure`."""


class LimitError(PacelineError):
    """The server has asked for something that the client's limits forbid."""


class BudgetError(LimitError):
    """The client has too little of its privacy budget left for another update."""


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

    def __post_init__(self) -> None:
        if self.max_epsilon is not None and not 0 < self.max_epsilon < math.inf:
            raise JobError(f"max_epsilon = {self.max_epsilon}", "give a finite number above 0")
        if not 0 < self.delta < 1:
            raise JobError(f"delta = {self.delta}", "give a number between 0 and 1, such as 1e-5")
        if type(self.min_cohort) is not int or self.min_cohort < 1:
            raise JobError(f"min_cohort = {self.min_cohort!r}", "give a number of clients, 1 or more")
        if isinstance(self.local_layers, str):
            object.__setattr__(self, "local_layers", (self.local_layers,))


def admit(task: m.Task, settings: Settings, limits: Limits) -> None:
    """Raise LimitError if a task breaks a limit. This happens before the script reads any data."""
    if missing := [each for each in limits.local_layers if each not in settings.local_layers]:
        raise LimitError(f"the server would share the layers {missing}", "add them to the server's local_layers")
    if isinstance(task, m.Initialize) and not task.shapes_only:
        is_strict = limits.secure_aggregation or limits.max_epsilon is not None
        if limits.share_initial is False or (limits.share_initial is None and is_strict):
            fix = "give the server initial_weights, or set share_initial if the untrained model depends on no data"
            raise LimitError("the server asks for this site's untrained model", fix)
    if isinstance(task, m.Train) and (fewest := min(task.cohort, settings.threshold(task.cohort))) < limits.min_cohort:
        what = f"round {task.round} may close with {fewest} clients, but this site's min_cohort is {limits.min_cohort}"
        raise LimitError(what, "raise the server's min_clients and clients_per_round")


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
        raise LimitError(f"this update or an earlier one has no noise, but {limit}", fix)
    if epsilon > max_epsilon:
        raise BudgetError(f"the update would bring ε to {epsilon:.4g}, but {limit}", "more noise allows more rounds")


def failure(round: int, error: BaseException) -> m.Failure:
    """Reduce an error to its class, because its message and traceback can quote the data."""
    name = type(error).__name__
    return m.Failure(round, name if name.isascii() and name.isidentifier() and len(name) <= 80 else "Exception")
