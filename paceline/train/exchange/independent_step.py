"""Helpers for backends in which a worker steps by itself and then informs the coordinator."""

from paceline.client.connection import Client
from paceline.job import Job
from paceline.model.replica.cpu import Replica
from paceline.protocol import messages as m
from paceline.train.exchange.interfaces import Contribution, StepResult, check_finite


def has_usable_gradient(job: Job, client: Client, replica: Replica, contribution: Contribution, step: int) -> bool:
    """Return whether the gradient is finite and has a positive weight. Raises NonFiniteError with `on_nan="stop"`."""
    replica.check_identity()
    bad = replica.first_nonfinite(contribution.gradients, contribution.part) if contribution.weight > 0 else None
    check_finite(job, client.rank, step, bad)
    return contribution.weight > 0 and bad is None


def report_step(client: Client, contribution: Contribution, step: int, version: int, has_stepped: bool) -> StepResult:
    """Tell the coordinator that the step was applied, or that its batches were skipped."""
    index = contribution.part
    weight = contribution.weight
    grants = contribution.grants
    if has_stepped:
        given = contribution.given
        rows = contribution.examples
        client.send(
            m.Announce(
                step, version, weight, grants, (), optimizer_index=index, applied=True, given=given, examples=rows
            )
        )
    elif grants:
        client.send(m.ReturnBatches(grants, skip=True))
    return StepResult(stop=client.poll(m.Release) is not None, discarded=not has_stepped)
