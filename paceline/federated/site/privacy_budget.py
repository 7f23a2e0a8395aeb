"""A site's own account of the privacy that its updates have cost, and the checks that make the account true."""

import math
from collections.abc import Mapping

from msgspec.structs import replace

from paceline.errors import ModelError, OptimizerError
from paceline.federated.boundary import LimitError, Limits, check_budget
from paceline.federated.messages import Ledgers, Update
from paceline.federated.privacy import site_ledgers
from paceline.federated.privacy.accounting import UNPROTECTED, Ledger, Release
from paceline.federated.site.ledger_store import LedgerStore
from paceline.federated.site.session import Session
from paceline.federated.update_layout import difference
from paceline.utils.log import notice

TAINTED = (
    "this site has earlier sent an update without noise, or has lost its ledger, so no ε holds for its records",
    "for other records, enrol the site under another name, with a new folder (--folder, or `folder` in site.toml)",
)


class Charge:
    """The ledgers after one more update. Call `commit` before the update leaves.

    Attributes:
        update: The update with the site's example-level ε at the server's δ.
        epsilon: The ε that counts against the site's `max_epsilon`, at the site's δ.

    Raises:
        ModelError, OptimizerError: The run uses differential privacy, but a part of the update would bypass it.
        LimitError: The update exceeds the run's example-level budget.
    """

    def __init__(self, session: Session, update: Update, limits: Limits, store: LedgerStore, has_folder: bool) -> None:
        settings = session.settings
        steps = _private_steps(session, update)
        self._store = store
        account = store.read(session.task)
        folder = account.ledger_id
        ledgers = account.ledgers
        if session.uses_opacus or limits.max_epsilon:
            store.explain(account)
        self.update = update
        self.epsilon = math.inf
        if steps or settings.noise_multiplier:
            if name := _changed_buffer(session, update):
                what = f"training has changed the buffer {name}, which differential privacy does not cover"
                raise ModelError(what, "list it in local_layers, or use GroupNorm or LayerNorm in place of BatchNorm")
            if update.metrics:
                notice("the values of worker.report() have no noise, and ε does not cover them")
        # Plain simulations skip the record, which would cost a file for each client.
        self._is_recorded = bool(session.uses_opacus or ledgers or limits.max_epsilon or has_folder)
        if not (self._is_recorded or settings.example_budget):
            return
        is_covered = steps or _is_free(session, update)
        if session.uses_opacus and session.task.accepted and not ledgers:  # The server has no copy either.
            ledgers["lost"] = [(*UNPROTECTED, 1)], [(*UNPROTECTED, 1)]
        _check_untainted(ledgers, session, limits)
        example, client = map(Ledger, ledgers.get(folder, ((), ())))
        example = example.plus(steps if is_covered else {UNPROTECTED: 1})
        # The site cannot verify how it was sampled, so it counts each of its rounds in full.
        client = client.plus({Release(settings.noise_multiplier): 1})
        ledgers[folder] = example.rows, client.rows  # type: ignore[assignment]
        self._record = folder, ledgers
        # Under a mask, a plain ledger would disclose whether the site has data.
        if session.uses_opacus or limits.max_epsilon or not settings.secure_aggregation:
            self.update = update = replace(update, ledgers=ledgers)
        example, client = site_ledgers.totals(ledgers)
        self.epsilon = example.epsilon(limits.delta)
        if limits.trust_server_noise:
            self.epsilon = min(self.epsilon, client.epsilon(limits.delta))
        if settings.example_budget:
            check_budget(example.epsilon(settings.delta), settings.example_budget, "the run")
        if is_covered and session.uses_opacus:
            weight = 1.0 if settings.uniform else _public_weight(session, update.weight)
            self.update = replace(update, weight=weight, epsilon=example.epsilon(settings.delta))

    def commit(self) -> None:
        if self._is_recorded:
            self._store.write(*self._record)


def foresee(session: Session, limits: Limits, store: LedgerStore) -> None:
    """Raise LimitError if a dry run shows that every update will break a privacy budget."""
    settings = session.settings
    ledgers = store.read(session.task).ledgers
    _check_untainted(ledgers, session, limits)
    if (dp_sgd := session.dp_sgd) is not None and dp_sgd.steps and session.task.round == 1:
        # The script decides how many steps a round has, so only the cost of the first is certain.
        step = Release(dp_sgd.steps[0][0], float(dp_sgd.sampler.sample_rate) if dp_sgd.sampler else 1.0)
        ledger = site_ledgers.totals(ledgers)[0].plus({step: 1})
        if limits.max_epsilon and not (limits.trust_server_noise and settings.noise_multiplier):
            check_budget(ledger.epsilon(limits.delta), limits.max_epsilon, "this site")
        if settings.example_budget:
            check_budget(ledger.epsilon(settings.delta), settings.example_budget, "the run")
    if session.loop.has_tried_step and not session.uses_opacus:
        if limits.max_epsilon and not (limits.trust_server_noise and session.settings.noise_multiplier):
            check_budget(math.inf, limits.max_epsilon, "this site")
        if session.settings.example_budget:
            check_budget(math.inf, session.settings.example_budget, "the run")


def _check_untainted(ledgers: Ledgers, session: Session, limits: Limits) -> None:
    """Name the real cause if only earlier updates stand in the way of a budget."""
    example, client = (not all(row[0] for row in each.rows) for each in site_ledgers.totals(ledgers))
    is_limited = limits.max_epsilon and (client or not limits.trust_server_noise)
    if example and (is_limited or session.settings.example_budget):
        raise LimitError(*TAINTED)


def _private_steps(session: Session, update: Update) -> Mapping[Release, int]:
    """Return the steps of Opacus, after checking that nothing else has trained the model."""
    dp_sgd = session.dp_sgd
    tensors = session.tensors
    if dp_sgd is None or not dp_sgd.has_optimizer:
        if any(hasattr(each, "summed_grad") for each in tensors.parameters.values()):
            fix = "import opacus at the top of the script, and prepare its optimizer or call make_private() later"
            raise OptimizerError("prepare() has not seen Opacus's optimizer, so its noise is not secret", fix)
        return {}
    if session.loop.all_steps > len(dp_sgd.steps):
        what = f"only {len(dp_sgd.steps)} of {session.loop.all_steps} optimizer steps had Opacus's noise"
        raise OptimizerError(what, "step only the optimizer that make_private() returns")
    dp_sgd.find_edits(dp_sgd.parameters)
    # A local layer that learns without noise carries one example into the gradients of all the others.
    for name, each in (tensors.parameters | tensors.local).items():
        is_trained = update.delta[name].any() if name in update.delta else each.requires_grad and dp_sgd.steps
        if is_trained and each not in dp_sgd.parameters:
            raise ModelError(f"{name} is trained without noise", "add it to Opacus's optimizer, or freeze it")
        if each in dp_sgd.edited:
            what = f"{name} has changed outside Opacus's steps, which ε does not cover"
            raise ModelError(what, "after prepare(), change it only with the optimizer that make_private() returns")
    return dp_sgd.releases()


def _is_free(session: Session, update: Update) -> bool:
    """Return whether a site without data, or an Opacus script that skipped the round, has left everything unchanged."""
    if update.weight and not session.uses_opacus:
        return False
    tensors = (*update.delta.values(), *update.extras.values())
    return not (any(each.any() for each in tensors) or _changed_buffer(session, update))


def _changed_buffer(session: Session, update: Update) -> str:
    start = session.task.weights
    return next((name for name, value in update.buffers.items() if difference(value, start[name]).any()), "")


def _public_weight(session: Session, weight: float) -> float:
    """Return the size of the data set. A weight that was summed over secret batches would reveal their sizes."""
    if session.dp_sgd is None or (sampler := session.dp_sgd.sampler) is None:
        return weight
    if weight != sampler.num_samples:
        notice("with Opacus, a site's weight is the size of its data set, and worker.weight() has no effect")
    return float(sampler.num_samples)
