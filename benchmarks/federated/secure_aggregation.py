"""One round of secure aggregation against Flower's SecAgg+, with the server and all clients in one process."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.federated import flower
from benchmarks.harness import row
from paceline.federated.messages import Train
from paceline.federated.server import Server
from paceline.federated.server.state import State
from paceline.federated.settings import Settings
from paceline.federated.site import Site

CLIENTS, PARAMETERS, DROPOUTS, THRESHOLD = 20, 100_000, 4, 14
PEER = Path(__file__).parents[1] / "peers/flower_secagg.py"


def train(worker: Any) -> None:
    """Take one step whose model delta is `worker.data`."""
    model = torch.nn.ParameterDict({"x": torch.zeros(PARAMETERS, dtype=torch.float64)})
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=1), [worker.data[None]])
    for batch in loader:
        model["x"].grad = -batch[0]
        optimizer.step()


def round_s() -> float:
    """Return the seconds of one round. Raises AssertionError unless it gives the exact integer sum."""
    updates = torch.from_numpy(np.random.default_rng(0).standard_normal((CLIENTS, PARAMETERS), np.float32)).double()
    sites = {str(index): Site(train, str(index), data=update) for index, update in enumerate(updates)}
    settings = Settings(
        clients=CLIENTS, rounds=1, evaluate_every=0, secure_aggregation=True, secure_threshold=THRESHOLD
    )
    state = State(weights={"x": torch.zeros_like(updates[0])}, clients={name: int(name) for name in sites})
    server = Server(settings, state=state)
    began_s = time.perf_counter()
    queue = deque(each for name in sites for each in server.connect(name, 0))
    while not server.done:
        name, request = queue.popleft()
        if isinstance(request, Train) and int(name) < DROPOUTS:
            queue += server.disconnect(name, 0)
        else:
            queue += server.handle(name, sites[name].handle(request)[0], 0)
    seconds = time.perf_counter() - began_s
    step = settings.fixed_point(CLIENTS).step
    expected = (updates[DROPOUTS:] / step).long().sum(0).double() * step / (CLIENTS - DROPOUTS)
    torch.testing.assert_close(state.weights["x"], expected, rtol=0, atol=0)
    return seconds


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """Time per secure round against Flower, with masks between all pairs and with Flower's sparse neighbour graph."""
    round_s()  # Warm up.
    # Nine is the smallest neighbourhood in which a majority survives any four dropouts.
    for shares, threshold, target in ((CLIENTS, THRESHOLD, 5.0), (9, 5, None)):
        theirs, ours = [], []
        for _ in range(5 if long else 1):
            peer = flower.run(PEER, *map(str, (CLIENTS, PARAMETERS, DROPOUTS, shares, threshold)))
            assert peer["error"] < 1e-3, f"Flower's round did not give the mean: {peer}"
            theirs.append(peer["seconds"])
            ours.append(round_s())
        yield row(
            f"secure aggregation round: Flower's SecAgg+ with {shares} shares / paceline with {CLIENTS}",
            (theirs, ours),
            target,
            cases=("flower", "paceline"),
            how=f"{CLIENTS} clients × {PARAMETERS:,} parameters, {DROPOUTS} drop out after sharing keys, one process, "
            f"Flower {peer['version']}; paceline's integer sum is checked to be exact",
            higher_is_better=True,
        )
