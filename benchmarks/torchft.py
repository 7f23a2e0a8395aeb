"""Compare local SGD with torchft's DiLoCo on Gloo, using the same model, steps and links on two hosts."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import paceline
from benchmarks.harness import Pair, Unavailable, answer, interleave, row
from paceline.links.emulation import namespaces

WIDTH, LAYERS, BATCH = 900, 3, 32
"""The model has 2.4 million parameters."""
EVERY, ROUNDS = 8, 4
"""The steps between exchanges, and the number of timed exchanges. Two more come first, as a warm-up."""
WAITS_S = 2.0
"""The survivor has made its local steps by then, and waits for the one that is killed."""
SOON_S = 1.0
"""The longest that the survivor may wait after that."""

LIGHTHOUSE_PORT, STORE_PORT = 29510, 7001


def build() -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = nn.Sequential(*[nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)])
    return model, torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)


def measure(rank: int, folder: str, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Time steps of both workers. Then kill rank 1, and let rank 0 write its measurements to a file."""
    x = torch.randn(BATCH, WIDTH, generator=torch.Generator().manual_seed(rank))

    def rounds(count: int) -> None:
        for _ in range(count * EVERY):
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    rounds(2)
    interface, began_s = namespaces.TrafficCounter(), time.monotonic()
    rounds(ROUNDS)
    taken_s, passed_bytes = time.monotonic() - began_s, sum(interface.traffic())
    killed = Path(folder, "killed")
    if rank:
        time.sleep(WAITS_S)
        killed.write_text(str(time.monotonic()))
        os.kill(os.getpid(), signal.SIGKILL)
    rounds(1)
    steps = ROUNDS * EVERY
    found = {
        "step_bytes": passed_bytes / steps,
        "step_s": taken_s / steps,
        "lost_s": time.monotonic() - float(killed.read_text()),
    }
    Path(folder, "found").write_text(json.dumps(found))


def work(worker: Any) -> None:
    """One paceline worker."""
    measure(worker.rank, worker.args["folder"], *worker.prepare(*build()))


def ours(folder: str) -> None:
    paceline.launch(
        work,
        workers=2,
        threads=1,
        via="allreduce",
        every=EVERY,
        outer="nesterov:0.7,0.9",
        on_failure="continue",
        network="100mbit",
        args={"folder": folder},
        runs=folder,
        progress=False,
    )


def replica(pipe: Connection, _index: int, rank: int, folder: str) -> None:
    """One torchft worker, which is a replica group of one process."""
    os.environ |= {"GLOO_SOCKET_IFNAME": "eth0", "RUST_LOG": "error"}
    from torchft import Manager, ProcessGroupGloo
    from torchft.local_sgd import DiLoCo

    address = namespaces.address(rank)
    store = dist.TCPStore(address, STORE_PORT, is_master=True, wait_for_workers=False)
    model, optimizer = build()
    manager: Any = Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=60)),
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        min_replica_size=1,
        use_async_quorum=False,
        init_sync=False,
        rank=0,
        world_size=1,
        replica_id=f"replica{rank}",
        store_addr=address,
        store_port=store.port,
        hostname=address,
        lighthouse_addr=f"http://{namespaces.address(2)}:{LIGHTHOUSE_PORT}",
    )
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    with DiLoCo(manager, [model], optimizer, outer, sync_every=EVERY):
        answer(pipe, measure=lambda: measure(rank, folder, model, optimizer))
    manager.shutdown(wait=False)


@contextlib.contextmanager
def lighthouse() -> Iterator[None]:
    """Run torchft's coordinator with its default settings."""
    command = [str(Path(sys.executable).with_name("torchft_lighthouse")), "--min_replicas", "1"]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.kill()
        process.wait()


def theirs(folder: str) -> None:
    with contextlib.ExitStack() as stack:
        *hosts, third = stack.enter_context(namespaces.star(3, 1e8))
        with namespaces.inside(third):
            stack.enter_context(lighthouse())
        pairs = []
        for rank, host in enumerate(hosts):
            with namespaces.inside(host):
                pairs.append(stack.enter_context(Pair(replica, rank, folder)))
        for pair in pairs:
            pair.post(0, "measure")
        pairs[0].receive()


def run(long: bool = False) -> Iterator[dict[str, Any]]:
    """Local SGD compared with torchft's DiLoCo at 100 Mbit/s: traffic, step time and recovery from a worker failure."""
    if lacking := namespaces.why_unavailable():
        raise Unavailable(lacking)
    if not find_spec("torchft"):
        raise Unavailable("torchft is not installed: pip install '.[bench]' in paceline's clone")
    seen: dict[str, list[dict[str, float]]] = {"torchft": [], "paceline": []}

    def once(name: str, train: Callable[[str], None]) -> float:
        with tempfile.TemporaryDirectory() as folder:
            train(folder)
            seen[name].append(json.loads(Path(folder, "found").read_text()))
        return seen[name][-1]["step_s"]

    interleave(
        {"torchft": partial(once, "torchft", theirs), "paceline": partial(once, "paceline", ours)}, 5 if long else 1
    )

    def values(name: str, key: str) -> list[float]:
        return [found[key] for found in seen[name]]

    how = f"2 workers, 2.4 M parameters, an exchange every {EVERY} steps, mean of {ROUNDS * EVERY} steps"
    for what, key, unit in (("bytes on a worker's interface", "step_bytes", "B"), ("seconds", "step_s", "s")):
        yield row(
            f"torchft: {what} per step at 100 Mbit/s, paceline / DiLoCo on Gloo",
            (values("paceline", key), values("torchft", key)),
            1.0,
            unit,
            cases=("paceline", "torchft"),
            how=how,
            higher_is_better=False,
        )
    lost_s = values("paceline", "lost_s")
    for other, bottom, target in (
        (f"{SOON_S:g}", [SOON_S] * len(lost_s), 1.0),
        ("DiLoCo on Gloo", values("torchft", "lost_s"), None),
    ):
        yield row(
            f"torchft: seconds until the survivor continues after a worker is killed, paceline / {other}",
            (lost_s, bottom),
            target,
            cases=("paceline", "allowed" if target else "torchft"),
            how="from SIGKILL to the end of the exchange in which the survivor waits; torchft has its default timeouts",
            higher_is_better=False,
        )
