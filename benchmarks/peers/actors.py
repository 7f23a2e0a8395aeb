"""Ray: an actor holds the parameters, a driver pushes gradients to it and gets them back through ray's object store."""

import importlib.util
import logging
import os
import secrets
import shutil
import tempfile
import time
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks import harness
from benchmarks.harness import Pair
from benchmarks.peers.base import LR, Peer

STORE = 2 << 30


class RayActors(Peer):
    """The driver is a helper, so that ray's threads are not in this process. Local only, nothing reported home."""

    def __init__(self, limit_s: float = 120.0) -> None:
        if importlib.util.find_spec("ray") is None:
            raise ImportError("this comparison needs ray: pip install '.[bench]' in paceline's clone")
        self._folder = tempfile.mkdtemp(prefix="ray-")
        try:
            self._pair = Pair(_driver, self._folder, limit_s, limit_s=limit_s).start()
        except BaseException:
            shutil.rmtree(self._folder, ignore_errors=True)
            raise

    def push_pull(self, numel: int) -> float:
        """Seconds of one call: a gradient of `numel` goes to the actor, which steps and returns its parameters. Ray
        leaves them in shared memory: copying them into a model is not counted."""
        return float(self._pair.ask(0, "push_pull", numel))

    def close(self) -> None:
        super().close()
        shutil.rmtree(self._folder, ignore_errors=True)


class Parameters:
    """The actor: arrays by size, and a step in place."""

    def __init__(self) -> None:
        self._held: dict[int, tuple[np.ndarray, np.ndarray]] = {}

    def hold(self, numel: int) -> None:
        self._held[numel] = np.ones(numel, np.float32), np.zeros(numel, np.float32)

    def step(self, gradient: np.ndarray) -> np.ndarray:
        parameters, scratch = self._held[gradient.size]
        np.multiply(gradient, np.float32(LR), out=scratch)
        np.subtract(parameters, scratch, out=parameters)
        return parameters


def _driver(pipe: Connection, _index: int, folder: str, limit_s: float) -> None:
    os.environ |= {
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",  # else it warns about graphics cards
        "RAY_AUTH_MODE": "token",  # ray listens on every interface, whatever address it is given
        "RAY_AUTH_TOKEN": secrets.token_hex(32),  # of this run; else ray leaves one in the home folder
        "HOME": folder,
    }
    Path(folder, "ray_bootstrap_config.yaml").write_text("{}")  # With this file, Ray queries no cloud metadata address.
    import ray

    ray.init(
        address="local",
        num_cpus=2,
        include_dashboard=False,
        object_store_memory=STORE,
        log_to_driver=False,
        logging_level=logging.ERROR,
        _node_ip_address="127.0.0.1",
        _temp_dir=folder,
    )
    try:
        actor: Any = ray.remote(num_cpus=1)(Parameters).remote()
        gradients: dict[int, np.ndarray] = {}

        def push_pull(numel: int) -> float:
            if numel not in gradients:
                ray.get(actor.hold.remote(numel), timeout=limit_s)
                gradients[numel] = np.full(numel, 1e-3, np.float32)
            sent = gradients[numel]
            began_s = time.perf_counter()
            back: Any = ray.get(actor.step.remote(sent), timeout=limit_s)
            took = time.perf_counter() - began_s
            assert back.size == numel
            return took

        harness.answer(pipe, push_pull=push_pull)
    finally:
        ray.shutdown()
