"""Run real workers and servers on a random in-memory schedule, and check their weights against a replay."""

import contextlib
import random
from collections import Counter, defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from paceline import job as jobs
from paceline.client.connection import Client
from paceline.client.interrupts import Interrupts
from paceline.client.run_files import RunFolder
from paceline.errors import ServerLost, Stopped, TrainError, WorkerLost
from paceline.policies import Policy
from paceline.protocol import messages as m
from paceline.protocol.membership.leases import INCARNATIONS_PER_PROCESS
from paceline.protocol.membership.log_locations import LogLocations
from paceline.run.server.server import Server
from paceline.store.events.time_breakdown import Meter
from paceline.train.exchange.interfaces import Exchange
from paceline.train.resume.script_frames import ScriptCode
from paceline.train.resume.worker_state import WorkerState
from paceline.train.worker import Worker
from paceline.workers.allreduce.replica_operations import ReplicaOperations
from paceline.workers.allreduce.worker import AllReduceExchange
from paceline.workers.servers.worker import ServerExchange
from tests.support.in_memory_group import MemoryMeets, Room
from tests.support.in_memory_transport import Network, Process
from tests.support.policy_world import kept

LR = 0.1
LEASE_S = 10.0


@dataclass(frozen=True)
class Setting:
    """What a run is like. `batches`: the workers' batch sizes, in turn; with `own`, each brings its own examples, the
    first of them more than the last. The rest from `breaks` on are probabilities: that a worker leaves an epoch early,
    passes a batch over, evaluates after an epoch, stops the run, or has a bug; and that the user interrupts the run at
    a move of the player."""

    policy: Policy
    via: str = "servers"
    workers: int = 2
    servers: int = 1
    examples: int = 10
    batches: tuple[int, ...] = (2,)
    epochs: int = 2
    assignment: str = "dynamic"
    on_failure: str = "continue"
    accumulate: int = 1
    overlap: str = "none"
    link: str = "unix"
    lanes: int = 1
    shuffle: bool = False
    max_norm: float | None = None
    own: bool = False
    far: bool = False
    breaks: float = 0.0
    skips: float = 0.0
    evaluates: float = 0.0
    stops: float = 0.0
    bugs: float = 0.0
    interrupts: float = 0.0


@dataclass
class Given:
    """What a worker's step was made of: the examples, the averaged gradient, and the values that it was computed at."""

    examples: list[int]
    gradient: Tensor
    read: Tensor


class Log:
    """Keeps nothing but what `record` takes."""

    def __init__(self, record: Any = lambda kind, fields: None) -> None:
        self._record = record

    def write(self, kind: str, **fields: Any) -> None:
        self._record(kind, fields)

    def flush(self) -> None:
        pass


def flat(tensors: Any) -> Tensor:
    return torch.cat([tensor.detach().reshape(-1) for tensor in tensors])


class Run:
    """One scheduled run. `values[version]` holds the reference weights, replayed from the logged updates."""

    def __init__(self, setting: Setting, network: Network, seed: int, folder: Path) -> None:
        self.setting = setting
        self.network = network
        self.seed = seed
        self.job = jobs.job(
            workers=setting.workers,
            servers=setting.servers,
            when=setting.policy,
            via=setting.via,
            assignment=setting.assignment,
            on_failure=setting.on_failure,
            accumulate=setting.accumulate,
            overlap=setting.overlap,
            link=setting.link,
            lanes=setting.lanes,
            piece_bytes=40,
            lease_s=LEASE_S,
            start_s=60.0,
        )
        self.folder = folder
        self.values: list[Tensor] = []
        self.given: defaultdict[tuple[int, int], list[Given]] = defaultdict(list)
        """What a worker's step was made of, in each of its lives."""
        self.used: Counter[int] = Counter()
        self.records: list[tuple[str, str]] = []
        self.joined: set[int] = set()
        self.left: set[int] = set()
        self.broke = self.is_interrupted = False
        self.saved: Tensor | None = None
        self.error: BaseException | None = None
        self.lives: dict[int, int] = {}
        self.workers: dict[int, Process] = {}
        self.interrupts: dict[int, Interrupts] = {}
        self.rooms: dict[Any, Room] = {}
        for index in range(setting.servers):
            self.network.start(f"server {index}", lambda index=index: self._serve(index))
        for rank in range(setting.workers):
            self.begin(rank)

    # Processes --------------------------------------------------------------------------------------------------------

    def _serve(self, index: int) -> None:
        log = Log(self._record) if index == 0 else Log()
        Server(index, self.job, f"server {index}", b"", log, lambda: None, self.folder).run("server 0")  # type: ignore[arg-type]

    def begin(self, rank: int) -> None:
        """A worker begins, or again after it was lost."""
        self.lives[rank] = self.lives.get(rank, -1) + 1
        self.left.discard(rank)
        self.workers[rank] = self.network.start(
            f"worker {rank}", lambda: self._work(rank, self.lives[rank] * INCARNATIONS_PER_PROCESS)
        )

    def _work(self, rank: int, incarnation: int) -> None:
        addresses = [f"server {index}" for index in range(self.setting.servers)]
        interrupts = self.interrupts[rank] = Interrupts()
        client = Client(rank, incarnation, addresses, b"", LEASE_S, LogLocations(), interrupts, self.setting.lanes)
        interrupts.on_first = client.report_interrupt
        client.is_remote = lambda _: self.setting.far  # type: ignore[method-assign]
        meter = Meter()
        if self.setting.via == "allreduce":
            operations = ReplicaOperations(self.job, client, meter, lambda _: MemoryMeets(self.network, self.rooms))
            exchange: Exchange = AllReduceExchange(client, meter, operations)
        else:
            exchange = ServerExchange(self.job, client, meter)
        RunFolder(Path()).attach(client)
        own = WorkerState(rank, client, Log(), client.folder, False, None)  # type: ignore[arg-type]
        worker = Worker(rank, self.job, client, exchange, Log(), meter, own)  # type: ignore[arg-type]
        script = Script(self, worker, client, random.Random(f"{self.seed} {rank} {incarnation}"))
        try:
            client.start(60.0, lambda: None)
            failed = None
            try:
                script.train()
            except Stopped, KeyboardInterrupt:
                pass
            except Bug as bug:
                failed = TrainError(str(bug), "mend it")
            self.left.add(rank)
            if worker.finish(failed):
                self.saved = flat(script.model.parameters())
                client.send(m.WeightsSaved())
        except WorkerLost, ServerLost:
            if client.protocol.incarnation == 0:  # else it came back when the run was over
                raise
        finally:
            worker.close()
            client.close()

    # What the servers say ---------------------------------------------------------------------------------------------

    def _record(self, kind: str, fields: dict[str, Any]) -> None:
        if kind != "end":  # which tells of time
            self.records.append((kind, str(fields)))
        match kind:
            case "join":
                self.joined.add(fields["worker"])
            case "leave":
                self.joined.discard(fields["worker"])
            case "update":
                self._update(fields["version"], fields["parts"], fields["lr_scale"])
            case "epoch" if not self.setting.own:
                assert sum(self.used.values()) == fields["used"]
                assert max(self.used.values(), default=1) == 1, "no example is used twice"
                if not self.broke and not fields["skipped"]:
                    assert len(self.used) == self.setting.examples, "every example is used"
                self.used.clear()

    def _update(self, version: int, parts: list[tuple[int, int, float, int]], lr_scale: float) -> None:
        assert version == len(self.values)
        now, total = self.values[-1], sum(kept(self.setting.policy, weight, tau) for _, _, weight, tau in parts)
        gradient = torch.zeros_like(now)
        for worker, step, weight, staleness in parts:
            read = self.values[version - 1 - staleness]
            found = [given for given in self.given[worker, step] if torch.equal(given.read, read)]
            assert found, "it was computed from what it says"
            given = found[-1]
            assert weight == len(given.examples), f"worker {worker} step {step}: {weight} of {given.examples}"
            lam = self.setting.policy.lam if self.setting.policy.needs_read else 0.0  # type: ignore[attr-defined]
            g = given.gradient
            share = kept(self.setting.policy, weight, staleness) / total
            gradient += share * (g + lam * g * g * (now - given.read))
            self.used.update(given.examples)
        if self.setting.max_norm is not None and self.setting.workers > 1:  # else the script has clipped it
            gradient *= min(1.0, self.setting.max_norm / (float(gradient.norm()) + 1e-6))
        self.values.append(now - LR * lr_scale * gradient)

    def check(self, values: Tensor, version: int) -> None:
        """A worker holds these values, which it takes for those of `version`."""
        if not version and not self.values:
            self.values.append(values.clone())
        scale = max(1.0, float(values.abs().max()))  # training may diverge
        assert torch.allclose(values / scale, self.values[version] / scale, rtol=0, atol=1e-12), (
            f"not the values of version {version}"
        )
        self.values[version] = values.clone()  # to the last bit, from now on

    # The player -------------------------------------------------------------------------------------------------------

    def play(self, moves: int, faults: float) -> None:
        """Make random moves, then bring the run to its end."""
        rng, network, idle_s = self.network.rng, self.network, 0.0
        for turn in range(50_000):
            self._check_processes()
            if all(process.has_ended for process in network.processes if process.name.startswith("server")):
                break
            if turn < moves and rng.random() < faults:
                self._fault()
            elif self.joined and rng.random() < self.setting.interrupts:
                self._interrupt()
            elif choices := network.choices():
                rng.choice(choices)()
                idle_s = 0.0
            elif asleep := [process for process in network.processes if process.is_asleep]:
                for process in asleep:
                    process.is_asleep = False
            elif self.setting.on_failure == "restart" and (lost := self._lost()):
                self.begin(lost[0])
            elif idle_s < LEASE_S:
                network.pass_time(LEASE_S / 4)
                idle_s += LEASE_S / 4
            else:
                raise AssertionError(f"deadlock: {[(p.name, p.until) for p in network.processes if not p.has_ended]}")
        else:
            raise AssertionError("no end")
        self.error = next((process.error for process in network.processes if process.error is not None), None)
        if self.saved is not None:
            self.check(self.saved, max(0, len(self.values) - 1))
        else:  # where sums go on, one with a bug may have no values yet; elsewhere nothing was learnt
            assert self.setting.via == "allreduce" or len(self.values) <= 1
            assert self.error is not None

    def _lost(self) -> list[int]:
        return [rank for rank, process in self.workers.items() if process.is_dead]

    def _check_processes(self) -> None:
        for process in self.network.processes:
            if process.error is not None and not (self.setting.bugs and isinstance(process.error, TrainError)):
                raise process.error

    def _interrupt(self) -> None:
        """Ctrl-C comes to all workers."""
        self.broke = self.is_interrupted = True
        for rank, interrupts in self.interrupts.items():
            if _is_awake(self.workers[rank]) and not interrupts.was_received:
                interrupts.was_received = interrupts.is_pending = True
                interrupts.on_first()

    def _fault(self) -> None:
        rng, network = self.network.rng, self.network
        asleep = [process for process in self.workers.values() if process.is_asleep]
        in_script = [rank for rank in sorted(self.workers.keys() - self.left) if _is_awake(self.workers[rank])]
        awake = [self.workers[rank] for rank in in_script if rank in self.joined]
        what, restarts = rng.choice(["sleep", "wake", "kill", "join"]), self.setting.on_failure == "restart"
        if what == "sleep" and self.joined and in_script:
            self.workers[rng.choice(in_script)].is_asleep = True
            for _ in range(rng.randint(1, 7)):
                network.pass_time(LEASE_S / 4)
        elif what == "wake" and asleep:
            rng.choice(asleep).is_asleep = False
        elif what == "kill" and awake and (len(awake) > 1 or (restarts and not self.is_interrupted)):
            network.kill(rng.choice(awake))
        elif what == "join" and restarts and self.joined and (lost := self._lost()):
            self.begin(rng.choice(lost))


def play(setting: Setting, seed: int, folder: Path, moves: int = 0, faults: float = 0.0) -> Run:
    """A whole run on the schedule of this seed."""
    network = Network(random.Random(seed))
    with network.installed() as patch:
        patch.chdir(folder)  # each restarted worker lists the model files near its working directory
        # All scripts refer to one `Run`, which variable capture would copy from one worker to the next.
        patch.setattr(ScriptCode, "__contains__", lambda *_: False)
        run = Run(setting, network, seed, folder)
        run.play(moves, faults)
    return run


def _is_awake(process: Process) -> bool:
    return not (process.is_asleep or process.is_dead or process.has_ended)


class Bug(Exception):
    """Of a script."""


class Script:
    """A plain training loop, which does not always use what it draws."""

    def __init__(self, run: Run, worker: Worker, client: Client, rng: random.Random) -> None:
        self.run = run
        self.worker = worker
        self.client = client
        self.rng = rng
        self.window: list[tuple[tuple[int, int], Given]] = []
        generator = torch.Generator().manual_seed(run.seed)
        self.model = nn.Sequential(nn.Linear(3, 2), nn.Tanh(), nn.Linear(2, 1)).double()
        for parameter in self.model.parameters():
            parameter.data = torch.randn(parameter.shape, generator=generator, dtype=torch.float64)
        x = torch.randn(run.setting.examples, 3, generator=generator, dtype=torch.float64)
        mine = slice(worker.rank, None) if run.setting.own else slice(None)
        self.data = TensorDataset(x[mine], x.sum(1, keepdim=True).sin()[mine], torch.arange(len(x))[mine])

    def train(self) -> None:
        run, setting, worker, rng = self.run, self.run.setting, self.worker, self.rng
        batch_size = setting.batches[worker.rank % len(setting.batches)]
        model, optimizer, loader = worker.prepare(
            self.model,
            torch.optim.SGD(self.model.parameters(), lr=LR),
            DataLoader(self.data, batch_size=batch_size, shuffle=setting.shuffle),
            shard=not setting.own,
        )
        run.check(flat(model.parameters()), worker.version)
        for epoch in range(setting.epochs):
            for batch in loader:
                self._pause()
                if rng.random() < setting.skips:
                    continue
                with worker.accumulate() if setting.accumulate > 1 else contextlib.nullcontext():
                    self._step(model, optimizer, *batch)
                if rng.random() < setting.stops:
                    run.broke = True
                    worker.stop()
                if epoch < setting.epochs - 1 and rng.random() < setting.breaks:
                    run.broke = True
                    break
            if setting.accumulate == 1 and rng.random() < setting.evaluates:
                with worker.evaluate():
                    run.check(flat(model.parameters()), worker.version)

    def _step(self, model: nn.Module, optimizer: torch.optim.Optimizer, x: Tensor, y: Tensor, index: Tensor) -> None:
        run, steps = self.run, self.worker._context.exchange.steps
        loss = ((model(x) - y) ** 2).mean()
        read = flat(model.parameters())
        run.check(read, self.worker.version)
        loss.backward()
        self._pause()
        if run.setting.max_norm is not None:
            nn.utils.clip_grad_norm_(model.parameters(), run.setting.max_norm)
        gradient = flat(parameter.grad for parameter in model.parameters())
        now = self.client.protocol.incarnation, steps[0]
        self.window = [(then, given) for then, given in self.window if then == now]
        self.window.append((now, Given(index.tolist(), gradient, read)))
        run.given[self.worker.rank, steps[0]].append(self._joined())
        optimizer.step()
        optimizer.zero_grad()

    def _pause(self) -> None:
        """Others may do something meanwhile; here the script may be interrupted, and has its bug."""
        self.run.network.pause()
        self.client.interrupts.raise_pending()
        if self.rng.random() < self.run.setting.bugs:
            raise Bug("a bug")

    def _joined(self) -> Given:
        """What the step is made of where this batch is its last."""
        parts = [given for _, given in self.window]
        examples = [index for given in parts for index in given.examples]
        gradient = sum((len(given.examples) / len(examples) * given.gradient for given in parts), torch.zeros(()))
        return Given(examples, gradient, parts[-1].read)
