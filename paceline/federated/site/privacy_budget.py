"""A site's own account of the privacy that its updates have cost, and the checks that make the account true."""

from __future__ import annotations

import math
from collections.abc import Mapping

from msgspec.structs import replace

from paceline.errors import ModelError, OptimizerError
from paceline.federated.boundary import Limits, check_budget
from paceline.federated.messages import Update
from paceline.federated.privacy.accounting import UNPROTECTED, Ledger, Release
from paceline.federated.site.session import Session
from paceline.federated.site.state import Store
from paceline.federated.update_layout import difference
from paceline.log import notice

KEY = "privacy"
"""One record serves all runs and is never rolled back, so that a server cannot reset it."""


class Charge:
    """The ledgers after one more update. Call `commit` before the update leaves.

    Attributes:
        update: The update with the site's example-level ε at the server's δ.
        epsilon: The ε that counts against the site's `max_epsilon`, at the site's δ.

    Raises:
        ModelError, OptimizerError: The run uses differential privacy, but a part of the update would bypass it.
        LimitError: The update exceeds the run's example-level budget.
    """

    def __init__(self, session: Session, update: Update, limits: Limits, store: Store, has_folder: bool) -> None:
        settings, steps = session.settings, _private_steps(session, update)
        self._store, saved = store, store.get(KEY) or {}
        self.update, self.epsilon = update, math.inf
        if steps or settings.noise_multiplier:
            if name := _changed_buffer(session, update):
                what = f"training has changed the buffer {name}, which differential privacy does not cover"
                raise ModelError(what, "list it in local_layers, or use GroupNorm or LayerNorm in place of BatchNorm")
            if update.metrics:
                notice("the values of worker.report() have no noise, and ε does not cover them")
        # Plain simulations skip the record, which would cost a file for each client.
        self._is_recorded = bool(session.uses_opacus or saved or limits.max_epsilon or has_folder)
        if not (self._is_recorded or settings.example_budget):
            return
        is_covered = steps or _is_free(session, update)
        example = Ledger(saved.get("example", ())).plus(steps if is_covered else {UNPROTECTED: 1})
        # The site cannot verify how it was sampled, so it counts each of its rounds in full.
        client = Ledger(saved.get("client", ())).plus({Release(settings.noise_multiplier): 1})
        self._record = {"example": example.rows, "client": client.rows}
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
            self._store[KEY] = self._record


def _private_steps(session: Session, update: Update) -> Mapping[Release, int]:
    """Return the steps of Opacus, after checking that nothing else has trained the model."""
    dp_sgd, tensors = session.dp_sgd, session.tensors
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
