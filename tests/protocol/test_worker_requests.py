"""Batch prefetching from a remote coordinator."""

from typing import Any

from paceline.protocol import messages as m
from paceline.protocol.worker.requests import Await, Coroutine, Send, WorkerProtocol

ORDER = m.EpochOrder(0, 10)


def hold(place: WorkerProtocol, talk: Coroutine[Any], answers: list[m.Message]) -> tuple[Any, list[m.Message]]:
    """What a conversation comes to, and what was said in it; it waits for these answers in turn."""
    said: list[m.Message] = []
    answer = None
    while True:
        try:
            do = talk.send(answer)
        except StopIteration as end:
            return end.value, said
        answer = None
        if isinstance(do, Send):
            said.append(do.message)
        elif isinstance(do, Await) and (answer := place.poll(do.kinds)) is None:
            place.deliver(answers.pop(0))
            answer = place.poll(do.kinds)


def granted(grant: int) -> m.Batch:
    return m.Batch(grant, 0, ((grant, grant + 1),))


def test_a_batch_is_asked_for_while_the_one_before_is_computed() -> None:
    place, take = WorkerProtocol(is_remote=True), m.RequestBatch(0, wait=False)
    assert hold(place, place.next_batch(ORDER), [granted(0)]) == (granted(0), [ORDER, take, take])
    place.deliver(granted(1))
    assert hold(place, place.next_batch(ORDER), []) == (granted(1), [take])


def test_waiting_increases_the_prefetch_depth() -> None:
    place, take = WorkerProtocol(is_remote=True), m.RequestBatch(0, wait=False)
    hold(place, place.next_batch(ORDER), [granted(0)])
    assert hold(place, place.next_batch(ORDER), [granted(1)]) == (granted(1), [take, take])
    place.deliver(granted(2))
    assert hold(place, place.next_batch(ORDER), []) == (granted(2), [take])
    assert hold(place, place.return_batches((2,)), []) == (None, [m.ReturnBatches((2,), since=2)])


def test_an_empty_prefetch_is_retried() -> None:
    place, take = WorkerProtocol(is_remote=True), m.RequestBatch(0, wait=False)
    hold(place, place.next_batch(ORDER), [granted(0)])
    place.deliver(m.NoBatch(0))
    assert hold(place, place.next_batch(ORDER), [granted(1)]) == (granted(1), [take, take])
    assert hold(place, place.next_batch(ORDER), [m.NoBatch(0), m.NoBatch(0)]) == (None, [take])
    assert hold(place, place.return_batches(()), []) == (None, [])


def test_leaving_an_epoch_returns_prefetched_batches() -> None:
    place, take = WorkerProtocol(is_remote=True), m.RequestBatch(1, wait=False)
    hold(place, place.next_batch(ORDER), [granted(5)])
    assert hold(place, place.return_batches((5,)), []) == (None, [m.ReturnBatches((5,), since=5)])
    assert hold(place, place.return_batches(()), []) == (None, [])
    found = hold(place, place.next_batch(m.EpochOrder(1, 10)), [granted(6), granted(7)])
    assert found == (granted(7), [m.EpochOrder(1, 10), take, take])


def test_a_rejoined_worker_repeats_its_requests() -> None:
    place, take = WorkerProtocol(is_remote=True), m.RequestBatch(0, wait=False)
    hold(place, place.next_batch(ORDER), [granted(0)])
    place.next_incarnation()
    assert hold(place, place.next_batch(ORDER), [granted(1)]) == (granted(1), [ORDER, take, take])
