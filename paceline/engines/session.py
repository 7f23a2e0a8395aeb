"""A worker's life in this process, however that was started: it connects, its script trains, it leaves the run."""

from __future__ import annotations

import importlib
import math
import os
import socket
import traceback
from collections.abc import Callable
from pathlib import Path

import torch

from paceline import cuts, wire
from paceline.client.client import Client
from paceline.client.folder import Folder
from paceline.client.interrupts import Interrupts
from paceline.engines import environment, launch_state
from paceline.engines.child import share_cores
from paceline.engines.interpreter import LAUNCHED
from paceline.engines.spec import ProcessSpec
from paceline.errors import PacelineError, TrainError
from paceline.exchange.autotuned import Autotuned
from paceline.exchange.local_steps import LocalSteps
from paceline.members.logs import Logs
from paceline.members.roster import LIVES
from paceline.network.namespaces import Interface
from paceline.protocol import messages as m
from paceline.train import randomness
from paceline.train.own import BEHIND, Own
from paceline.train.stand_ins import take_over_names
from paceline.train.worker import Worker
from paceline.watch.events import EventLog
from paceline.watch.meter import Meter
from paceline.watch.peak import peak_bytes


class Session:
    """The life of the worker that `spec` tells of. Its script sees `worker`, of that `kind`, between `begin` and
    `finish` or `fail`; `close` comes last. `link` is the connection over which it was given its place, where it has
    joined by itself; `folder` is the run's."""

    def __init__(
        self,
        spec: ProcessSpec,
        log: EventLog,
        interrupts: Interrupts,
        folder: Folder,
        link: socket.socket | None = None,
        kind: type[Worker] = Worker,
        is_guest: bool | None = None,
    ) -> None:
        job, rank = spec.to_job(), spec.index
        log.write(
            "start",
            rank=rank,
            world=job.workers,
            incarnation=spec.incarnation,
            pid=os.getpid(),
            seed=job.seed + rank,
            threads=spec.threads,
        )
        self.is_guest = link is not None if is_guest is None else is_guest
        self.interrupts = interrupts
        self._job, self._log = job, log
        self._folder = folder
        self._threads = 0 if link is None else spec.threads
        """What PyTorch took by itself where this process was started by others."""
        launched = math.inf if link is None else 0
        self._logs = Logs(f"{spec.folder}/log", job.servers.placement == "colocated", launched)
        self._meter = Meter()
        self._client = Client(
            rank,
            spec.incarnation * LIVES,
            spec.addresses,
            spec.token,
            job.lease_s,
            self._logs,
            interrupts,
            job.lanes,
            job.pace("worker", rank),
            link,
        )
        if self.is_guest and job.comes_back:
            self._client.after_loss = "the run begins again from its last cut: start this script again, and it joins"
        if spec.host:
            self._client.interface = Interface()
        folder.attach(self._client)
        exchange = importlib.import_module(f"paceline.exchange.{job.exchange.kind}")
        self._exchange = exchange.worker_side(job, self._client, self._meter)
        if job.steps_alone:
            self._exchange = LocalSteps(job, self._client, self._meter, self._exchange)
        elif job.autotune:
            self._exchange = Autotuned(job, self._client, self._meter, self._exchange)
        cut = cuts.load(Path(spec.cut)) if spec.cut else None
        self._own = own = Own(rank, self._client, log, folder, any(job.saves), cut)
        self.worker = kind(rank, job, self._client, self._exchange, log, self._meter, own)
        if LAUNCHED not in os.environ and (place := environment.find(os.environ)) is not None:
            self.worker.local_rank = place.local_rank
        if not self.is_guest:
            interrupts.on_first, interrupts.on_suspend = self._client.tell_interrupted, self._client.suspend

    def begin(self, is_here: bool = False) -> None:
        """Connect. From here on random numbers are the same on all workers, until `prepare`. Where the script `is_here`
        already, those of PyTorch go on as they are if it has seeded them itself."""
        is_seeded = is_here and launch_state.is_seeded()
        if is_here:
            take_over_names()
        self._client.start(self._job.start_s, self._beat)
        randomness.seed(torch.initial_seed() if is_seeded else self._job.seed, with_torch=not is_seeded)
        self.set_apart()

    def set_apart(self) -> None:
        """The script begins here: from `prepare` on each worker draws other random numbers, and one that has joined
        computes with its share of the host's cores."""
        apart = _apart(self.worker.rank)

        def prepared(go: m.Go) -> None:
            apart()
            if self._threads:
                share_cores(go.hosts.get(wire.host(), 1), self._threads)

        self.worker.on_prepared = prepared

    def finish(self, early: bool = False) -> None:
        """Leave the run well, and save the final weights if this worker is the last. One that leaves `early` has not
        come to its script's end: the others go on."""
        if self.worker.finish(early=early):
            self.worker.save(self._folder)
        bytes_in, bytes_out = self._client.traffic()
        totals = {key: round(value, 6) for key, value in self._meter.totals.items()}
        self._log.write("end", **totals, bytes_in=bytes_in, bytes_out=bytes_out, peak_bytes=peak_bytes())

    def fail(self, error: BaseException) -> PacelineError:
        """The script has ended with an error: the run learns of it. Gives the error as the run knows it."""
        text = ""
        if isinstance(error, PacelineError):
            mine = error
        else:
            text = "".join(traceback.format_exception(error))
            rank = self.worker.rank
            where = f"the traceback is in {self._logs.of(('worker', rank))}"
            where = f"{BEHIND}; {where}" if self._own.is_behind else where
            mine = TrainError(f"worker {rank}: {type(error).__name__}: {error}", where)
            mine.__cause__ = error
        if not self._client.aborted:
            self._log.record(mine, text)
            self._save_what_was_learnt(mine)
        return mine

    def close(self) -> None:
        """End the links."""
        self._log.flush()
        self._folder.close()
        self._exchange.close()
        self._client.close()

    def _beat(self) -> None:
        self._log.write("now", doing=self._meter.doing, step=self._meter.step)
        self._log.flush()
        self._folder.pass_on()

    def _save_what_was_learnt(self, error: PacelineError) -> None:
        """Let the run know that this worker ends with an error. In training, that ends the run, and this worker has the
        newest values to save."""
        try:
            if self._client.is_connected and self.worker.finish(error):
                self.worker.save(self._folder)
        except PacelineError:
            pass  # the run has ended, or cannot be saved, as this worker's own end will tell
        except Exception:
            traceback.print_exc()


def _apart(rank: int) -> Callable[[], None]:
    """What to call when the data are split and the model is made: from then on workers draw different random numbers,
    and the first goes on as one process would. A `torch.manual_seed()` in the train function holds."""
    before = torch.initial_seed()
    mine = (before + rank) % 2**63

    def set_apart() -> None:
        if rank:
            with randomness.ONE_AT_A_TIME:
                randomness.seed(mine, with_torch=torch.initial_seed() == before)

    return set_apart
