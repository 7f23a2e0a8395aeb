"""The worker's side of an all-gather of small values."""

from typing import Any

import msgspec

from paceline.client.connection import Client
from paceline.errors import ScriptError, TimedOut, WorkerLost
from paceline.protocol import messages as m
from paceline.protocol.messages.gather import OUT_OF_BATCHES
from paceline.protocol.worker.requests import LeaseExpired

ROUND_BYTES = 8 << 20
"""All workers together should send at most this much in one call, so that the coordinator stays responsive."""

IN_STEP_TIMEOUT_S = 86_400.0
"""Another worker may evaluate for hours before its next batch. Its lease shows sooner whether it has failed."""

SAME_CALLS = "make this call on every worker at the same step; to end training from one worker, call worker.stop()"
SAME_BATCHES = "give all workers equally many batches, as drop_last=True does, or make this call after the loop"


def check_plain(name: str, value: Any) -> None:
    """Raise ScriptError if `value` cannot be sent."""
    try:
        msgspec.msgpack.encode(value)
    except (TypeError, OverflowError) as error:
        raise ScriptError(
            f"cannot share the value of {name!r}: {error}", "use numbers, strings, lists and dicts"
        ) from None


def all_gather(client: Client, name: str, value: Any, timeout_s: float, is_of_step: bool = False) -> dict[int, Any]:
    """Implement `Worker.all_gather`. With `is_of_step`, workers that have no batch take no part."""
    check_plain(name, value)

    def request() -> dict[int, m.Gather]:
        client.send(m.Gather(name, value, is_of_step))
        return client.wait_for(m.Gathered, others=True, timeout_s=timeout_s).requests

    try:
        requests = client.retry(request)
    except TimedOut as error:
        if error is client.error:
            raise
        raise TimedOut(f"worker {client.rank} waited {timeout_s:g} s for the others at {name!r}", SAME_CALLS) from None
    if not requests:
        raise WorkerLost(
            f"worker {client.rank} started after training began, and its script cannot skip to the current step",
            "start a new run from the last saved weights",
        )
    for rank, other in requests.items():
        if other.name != name:
            what = f"worker {client.rank} is at {name!r}, but worker {rank} is at {other.name!r}"
            raise ScriptError(what, SAME_BATCHES if other.name == OUT_OF_BATCHES else SAME_CALLS)
    return {rank: requests[rank].value for rank in sorted(requests)}


def gather_in_step(client: Client, request: m.Gather) -> dict[int, m.Gather]:
    """Make a call that has an `order`, and return the call of each worker that has a batch.

    A worker that has timed out is alone. It rejoins at its step, because new weights would spoil the current pass.
    """
    if not client.must_rejoin:
        try:
            client.send(request)
            answer: m.Gathered = client.wait_for(m.Gathered, others=True, timeout_s=IN_STEP_TIMEOUT_S)
            return answer.requests or {client.rank: request}
        except LeaseExpired:
            client.protocol.timed_out = True
    return {client.rank: request}
