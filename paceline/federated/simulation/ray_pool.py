"""Run clients in Ray actors. A client's state travels with its task, so the nodes need no shared file system."""

import contextlib
import dataclasses
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from paceline.errors import JobError, TimedOut, WorkerLost
from paceline.federated.simulation import pool
from paceline.federated.simulation.clients import Clients, Request
from paceline.federated.site import FileStore
from paceline.model.serialization import state_dicts

START_S = 900.0
"""Autoscaling takes minutes."""

RETRIES = 3


@contextlib.contextmanager
def actors(clients: Clients) -> Iterator[pool.Exchange]:
    """Start the actors on the connected cluster, or on the one that `ray.init()` finds or starts."""
    try:
        import ray
    except ImportError:
        raise JobError("ray is not installed", "pip install '.[ray]' in paceline's clone") from None
    if not ray.is_initialized():
        ray.init()
    options = clients.options
    shared = ray.put(dataclasses.replace(clients))  # The copy lacks the loaded script.
    needs = {"num_cpus": options.threads, "num_gpus": options.gpus}
    actor = ray.remote(**needs, max_restarts=-1, max_task_retries=RETRIES, scheduling_strategy="SPREAD")(_Actor)
    started = [actor.remote() for _ in range(options.processes)]

    def exchange(shares: list[list[Request]], is_starting: bool = False) -> list[bytes]:
        calls = [
            each.run.remote([shared], pool.encode_requests(share), _read_stores(clients, share))
            for each, share in zip(started, shares, strict=True)
        ]
        try:
            results = ray.get(calls, timeout=START_S if is_starting else options.process_timeout_s)
        except ray.exceptions.GetTimeoutError:
            if not is_starting:
                raise pool.timeout_error(clients) from None
            what = f"Ray has not started {options.processes} actors within {START_S:g} s"
            raise TimedOut(what, "lower `processes`, or add nodes") from None
        except ray.exceptions.RayError as error:
            raise WorkerLost(f"Ray could not run the clients: {error}", "see `ray status`, then resume") from None
        for _, changes in results:
            for index, key, record in _decode(changes):
                FileStore(clients.state_folder(index), synced=False)[key] = record
        return [replies for replies, _ in results]

    try:
        exchange([[]] * options.processes, is_starting=True)
        yield exchange
    finally:
        for each in started:
            ray.kill(each)


class _Actor:
    def __init__(self) -> None:
        self._clients: Any = None
        self._lifetime = contextlib.ExitStack()
        self._stores: dict[int, dict[str, Any]] = {}  # A site keeps its store through the phases of a round.

    def run(self, reference: list[Any], requests: bytes, stores: bytes) -> tuple[bytes, bytes]:
        """Return the replies, and the records that the clients have written.

        The reference to the `Clients` comes in a list, so that only a new or restarted actor loads it.
        """
        if self._clients is None:
            import ray

            if not ray.get_gpu_ids():
                os.environ["CUDA_VISIBLE_DEVICES"] = ""
            self._clients = ray.get(reference[0])
            self._lifetime.enter_context(self._clients.loaded())
        before = _decode(stores)
        changes = []
        for index, records in before.items():
            self._stores.setdefault(index, {}).update(records)
        replies = pool.answer_all(self._clients, requests, self._stores)
        for index, records in before.items():
            changes += [(index, key, new) for key, new in self._stores[index].items() if new is not records.get(key)]
            self._stores[index].clear()
        return replies, _encode(changes)


def _read_stores(clients: Clients, requests: list[Request]) -> bytes:
    stores = {}
    for index, _ in requests:
        folder = Path(clients.state_folder(index))
        stores[index] = {path.stem: FileStore(folder).get(path.stem) for path in folder.glob("[!.]*.safetensors")}
    return _encode(stores)


def _encode(value: Any) -> bytes:
    return state_dicts.EncodedState(value, "client state").to_bytes()


def _decode(data: bytes) -> Any:
    return state_dicts.from_bytes(data, torch.device("cpu"))
