"""Run simulated clients one after another in this process."""

import contextlib
import dataclasses
import functools
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from paceline.errors import PacelineError
from paceline.federated import partitions
from paceline.federated.boundary import Limits
from paceline.federated.settings import Settings
from paceline.federated.simulation.options import Options
from paceline.federated.site import FileStore, Site
from paceline.federated.site.state import Store
from paceline.launching.script import loading
from paceline.train import rng_state

NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
"""Makes `torch.cuda.is_available()` answer without starting the driver, which does not survive a fork."""

GPU_STARTED_EARLY = (
    "a forked process cannot use the GPU, because the script has started it earlier, as torch.cuda.is_available() does",
    f"use worker.device inside train(), export {NVML_CHECK}=1, or set processes=1 or ray=True",
)


class Problem(NamedTuple):
    """A client's exception, in a form that passes between processes."""

    kind: str
    what: str
    fix: str
    traceback: str

    @classmethod
    def of(cls, error: Exception) -> Problem:
        if isinstance(error, PacelineError):
            return cls(type(error).__name__, error.what, error.fix, "")
        if isinstance(error, RuntimeError) and "in forked subprocess" in str(error):
            return cls("JobError", *GPU_STARTED_EARLY, "".join(traceback.format_exception(error)))
        return cls("TrainError", f"{type(error).__name__}: {error}", "", "".join(traceback.format_exception(error)))


Request = tuple[int, Any]
"""A client's index, and the server's message to it."""

Reply = tuple[list[Any], Problem | None]
"""A client's answers, and the exception behind a `Failure`."""


@dataclass
class Clients:
    """Builds a `Site` for each task, so that an idle client takes no memory. Its state is a subfolder of `folder`."""

    train: loading.TrainFunction | loading.Script
    names: list[str]
    data: Callable[[int], Any]
    settings: Settings
    options: Options
    limits: Limits
    folder: str = ""
    earlier_states: dict[str, str] = field(default_factory=dict)
    """The clients' state in the run whose model is only evaluated, by name."""
    local_rank: int = 0
    _round: int = 0
    _sites: dict[int, Site] = field(default_factory=dict)

    @property
    def has_phases(self) -> bool:
        """Whether a site holds secrets in memory between the messages of a round."""
        return self.settings.secure_aggregation

    @functools.cached_property
    def _limits(self) -> Limits:
        """The user is both the server and the sites, so `schedule` needs no rule, unless rules are being rehearsed."""
        return self.limits if self.limits.allow else dataclasses.replace(self.limits, allow={"args.*": "*"})

    @contextlib.contextmanager
    def loaded(self) -> Iterator[None]:
        """Load the script and set the process up for it. Afterwards, restore the caller's global state."""
        argv = sys.argv
        path = sys.path[:]
        main = sys.modules["__main__"]
        threads = torch.get_num_threads()
        random_states = rng_state.states()
        stack = contextlib.ExitStack()
        try:
            stack.enter_context(partitions.by_default(self.settings.dirichlet))
            torch.set_num_threads(self.options.threads)
            if isinstance(self.train, loading.Script):
                sys.path[:] = self.train.search_path(path)
                sys.argv = [self.train.file, *self.settings.argv]
                rng_state.seed(self.settings.seed)  # The script may draw its data when it is imported.
                with _keeping_forks_safe() if self.options.processes > 1 else contextlib.nullcontext():
                    self._function = loading.load.__wrapped__(self.train)
            else:
                sys.argv = [*argv[:1], *(self.settings.argv or argv[1:])]
                self._function = self.train
            yield
        finally:
            stack.close()
            sys.argv = argv
            sys.path[:] = path
            sys.modules["__main__"] = main
            torch.set_num_threads(threads)
            rng_state.restore(random_states)
            self._sites.clear()

    def state_folder(self, index: int) -> str:
        return self.earlier_states.get(self.names[index]) or f"{self.folder}/{index}/state"

    def site(self, index: int, store: Store | None = None) -> Site:
        return Site(
            self._call,
            self.names[index],
            args=self.settings.args,
            folder=f"{self.folder}/{index}" if self.options.client_logs else None,
            store=FileStore(self.state_folder(index), synced=False) if store is None else store,
            limits=self._limits,
            seed=self.settings.seed,
            local_rank=self.local_rank,
        )

    def answer(self, index: int, message: Any, store: Store | None = None) -> Reply:
        if message.round != self._round:
            self._round = message.round
            self._sites = {}
        site = self._sites.get(index) or self.site(index, store)
        if self.has_phases:
            self._sites[index] = site
        return site.handle(message), None if site.error is None else Problem.of(site.error)

    def run(self, requests: list[Request]) -> list[Reply]:
        return [self.answer(*request) for request in requests]

    def _call(self, worker: Any) -> None:
        worker.data = self.data(worker.index)  # Here, a function that loads data is seeded and may fail like a script.
        self._function(worker)


@contextlib.contextmanager
def _keeping_forks_safe() -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        if NVML_CHECK not in os.environ:
            os.environ[NVML_CHECK] = "1"
            stack.callback(os.environ.pop, NVML_CHECK, None)
        yield
