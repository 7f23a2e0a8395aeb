"""The check of the `Server`: real sites run a short study, and some of their answers are changed on the way."""

import contextlib
import dataclasses
import functools
import io
import json
import math
import tempfile
import warnings
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import torch
from msgspec.structs import replace
from torch import nn

from paceline import codecs
from paceline.errors import FrameError
from paceline.federated import FederatedRun, checkpoint, statistics
from paceline.federated import messages as m
from paceline.federated.report import Progress
from paceline.federated.run_folder import EVENTS, WEIGHTS, RunFolder
from paceline.federated.server import Journal, Server, State
from paceline.federated.settings import Settings
from paceline.federated.site import Site
from paceline.federated.update_layout import UpdateLayout, is_finite
from paceline.model.serialization.weights_file import load_weights
from paceline.model.tensor_bytes import as_bytes
from tests.fuzz.inputs import Choices, altered, arbitrary, damaged, type_info
from tests.fuzz.parsers import pack, unpack

SITES = "abc"
NOISE = {"clip_norm": 1.0, "noise_multiplier": 1.0}
STUDIES: dict[str, dict[str, Any]] = {
    "plain": {},
    "statistics": {"args": {"statistics": True}, "maximize": "auc", "patience": 2},
    "secure": {"secure_aggregation": True},
    "secure-statistics": {"secure_aggregation": True, "args": {"statistics": True}},
    "unchecked": {"check": False, "minimize": "loss"},
    "secure-scaffold": {"secure_aggregation": True, "algorithm": "scaffold", "deadline_s": 60.0},
    "secure-private": {"secure_aggregation": True, **NOISE},
    "private": NOISE,
    "fedbuff": {"algorithm": "fedbuff:2", "deadline_s": 60.0},
    "median": {"aggregator": "median", "min_clients": 3},
    "clipped": {"clients_per_round": 2, "clip_norm": 1.0},
    **{kind: {"algorithm": kind} for kind in ("fedavgm", "fedyogi", "fednova", "scaffold")},
    **{kind: {"codec": kind} for kind in codecs.REGISTRY if kind != "none"},
}
ROUNDS = 2
MAX_STEPS = 600
MAX_FOLDER_BYTES = 500_000
"""No answer has more than a few kilobytes, so a larger folder means that the server has amplified one."""

RECIPE_BYTES = 40

Recording = dict[tuple[str, type, int], list[m.Message]]


def train(worker: Any) -> None:
    rows = worker.data
    worker.declare(columns=["age", "dose"], labels=["no", "yes"], units={"age": "years"})
    if worker.args["statistics"]:
        worker.statistics(rows[:, :2], bins=[0, 1, 2])
        worker.class_counts([0, 1, 1, 0])
    model = nn.Linear(16, 8)
    model.register_buffer("seen", torch.zeros(2))
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    if worker.evaluating:
        worker.report(loss=float(rows.mean()), by_class=rows[0, :2])
        worker.report_predictions([0.1, 0.8, 0.4, 0.5], [0, 1, 1, 0])
        return
    for _ in worker.steps(1):
        optimizer.zero_grad()
        model(rows).mean().backward()
        optimizer.step()
        worker.report(loss=1.0)


@dataclasses.dataclass
class Fault:
    """Changes the answer of each of `sites` that has type `kind` and number `turn`, and all later ones if `lasting`."""

    sites: str
    kind: type
    turn: int
    lasting: bool
    recipe: bytes

    def applies(self, site: str, kind: type, turn: int) -> bool:
        return site in self.sites and kind is self.kind and (turn >= self.turn if self.lasting else turn == self.turn)

    def apply(self, answer: m.Message) -> list[bytes]:
        """Return what the site sends instead."""
        choices, kinds = Choices(self.recipe), type_info(m.ToServer)
        match choices.pick(("alter",) * 8 + ("alter twice",) * 4 + ("replace", "damage", "repeat", "omit")):
            case "alter":
                return [pack(altered(choices, answer, kinds))]
            case "alter twice":
                return [pack(altered(choices, altered(choices, answer, kinds), kinds))]
            case "replace":
                other = arbitrary(choices, kinds)
                return [pack(replace(other, round=getattr(answer, "round", 0)) if hasattr(other, "round") else other)]
            case "damage":
                return [damaged(choices, pack(answer))]
            case "repeat":
                return [pack(answer)] * 2
        return []


class Study:
    """Carries messages between a server and its sites as bytes, on virtual time, as a deployed server's driver does.

    Attributes:
        recording: The unchanged answers by site, type of request and round.
    """

    def __init__(self, server: Server, faults: list[Fault], replay: Recording | None = None) -> None:
        self.server, self._faults, self._replay = server, faults, replay
        self.recording: Recording = defaultdict(list)
        args = {"statistics": False} | server.settings.args
        self._sites = {
            name: Site(train, name, data=torch.full((4, 16), ord(name) / 64), args=args, seed=0)
            for name in (() if replay else SITES)
        }
        self._turns: Counter[tuple[str, type]] = Counter()
        self._requests: dict[str, m.Message] = {}
        self._now = 0.0
        self._mean = WeightedMean(server.state)
        server.journal.listeners.append(Progress(server.settings))
        if server.settings.name in ("plain", "unchecked"):
            server.journal.listeners.append(self._mean.on_event)

    def run(self) -> None:
        for name in SITES:
            self._call(self.server.connect, name)
        for _ in range(MAX_STEPS):
            if self._requests:
                name = next(iter(self._requests))
                self._answer(name, unpack(pack(self._requests.pop(name)), m.ToSite))
            elif self.server.done:
                return
            elif self.server.deadline < math.inf:
                self._now = max(self._now, self.server.deadline)
                self._call(self.server.tick)
            else:
                assert self.server.open_round, "the server waits, although all sites are connected"
                assert self.server.open_round.pending, "the server waits, although no answer is missing"
                self._reconnect(next(iter(self.server.open_round.pending)), "no answer")
        raise AssertionError("the study does not end")

    def _answer(self, name: str, request: m.Message) -> None:
        if isinstance(request, m.Finish):
            return
        answer = self._ask(name, request)
        turn = self._turns[name, type(answer)]
        self._turns[name, type(answer)] += 1
        fault = next((each for each in self._faults if each.applies(name, type(answer), turn)), None)
        for packed in fault.apply(answer) if fault else [pack(answer)]:
            try:
                self._mean.latest = message = unpack(packed, m.ToServer)
            except FrameError:
                self._reconnect(name, "invalid message")
                return
            self._call(self.server.handle, name, message)

    def _ask(self, name: str, request: Any) -> m.Message:
        earlier = self.recording[key := (name, type(request), request.round)]
        if self._replay is None:
            (answer,) = self._sites[name].handle(request)
        else:
            answers = self._replay.get(key) or [m.Failure(request.round, "LookupError")]
            answer = answers[min(len(earlier), len(answers) - 1)]
        if isinstance(request, m.Train) and any(fault.kind is m.Initial for fault in self._faults):
            # No script can train a changed model, but the server must survive updates that fit it.
            layout = UpdateLayout(request.weights, self.server.state.buffers, self.server.settings.method)
            answer = m.Update(request.round, 1.0, layout.parameters, layout.buffers, layout.extras)
        earlier.append(answer)
        return answer

    def _reconnect(self, name: str, reason: str) -> None:
        self._requests.pop(name, None)
        self._requests.update(self.server.disconnect(name, self._now, reason))
        self._call(self.server.connect, name)

    def _call(self, method: Callable[..., Any], *args: Any) -> None:
        before, self._now = self.server.state.weights, self._now + 0.125
        self._requests.update(method(*args, self._now))
        state = self.server.state
        for name, value in state.weights.items():
            assert is_finite(value) or (name in state.buffers and not (before and is_finite(before[name]))), name
        assert not (before and state.weights) or _layout(before) == _layout(state.weights)


class WeightedMean:
    """Checks that plain FedAvg adds the weighted mean of exactly those updates that its events call accepted."""

    def __init__(self, state: State) -> None:
        self.latest: Any = None
        self._state, self._before = state, state.weights
        self._updates: list[m.Update] = []

    def on_event(self, kind: str, event: dict[str, Any]) -> None:
        if kind == "update":
            self._updates, self._before = [*self._updates, self.latest], self._state.weights
        elif kind == "round":
            updates, self._updates = [each for each in self._updates if each.weight], []
            for name, value in self._state.weights.items() if event["status"] == "applied" else ():
                if value.dtype == torch.float32 and name not in self._state.buffers:
                    total = sum(each.weight for each in updates)
                    underflow = 1e-30 + 1e-322 / total
                    terms = [each.delta[name].double() * (each.weight / total) for each in updates]
                    terms = torch.stack([self._before[name].double(), *terms])
                    assert ((value - terms.sum(0)).abs() <= 1e-6 * terms.abs().sum(0) + underflow).all(), name


class JsonJournal(Journal):
    """Stores nothing, but checks that the server could read its own checkpoints."""

    def __init__(self) -> None:
        self.listeners: list[Callable[[str, dict[str, Any]], None]] = []

    def write(self, kind: str, **fields: Any) -> None:
        assert len(msgspec.json.encode(fields)) < MAX_FOLDER_BYTES
        for listener in self.listeners:
            listener(kind, fields)

    def save(self, state: State) -> None:
        plain = dataclasses.replace(state, **{field: {} for field in checkpoint.TENSOR_FIELDS})
        assert msgspec.json.decode(msgspec.json.encode(plain), type=State) == plain


def check_study(data: bytes) -> None:
    """Whatever sites answer, the server ends, keeps its weights finite, and leaves a folder that can be read."""
    _run_in_folder(*_choose(Choices(data)))


def check_replay(data: bytes) -> None:
    """The same with recorded answers and without files, which is faster."""
    name, faults = _choose(Choices(data))
    with _quiet():
        Study(Server(_settings(name), JsonJournal(), deployed=True), faults, _recording(name)).run()


@functools.cache
def valid_answers(name: str) -> dict[type, m.Message]:
    """Return one answer of each type that occurs in a study."""
    return {type(answer): answer for answers in _recording(name).values() for answer in answers}


def _choose(choices: Choices) -> tuple[str, list[Fault]]:
    name = choices.pick(list(STUDIES))
    return name, [
        Fault(
            sites=choices.pick((*SITES, SITES)),
            kind=choices.pick(list(valid_answers(name))),
            turn=choices.pick((0, 0, 1)),
            lasting=choices.one_in(3),
            recipe=choices.take(RECIPE_BYTES),
        )
        for _ in range(choices.pick((1, 1, 2, 3)))
    ]


@functools.cache
def _settings(name: str) -> Settings:
    return Settings(clients=len(SITES), rounds=ROUNDS, name=name, **STUDIES[name])


@functools.cache
def _recording(name: str) -> Recording:
    """Run a study without faults, which must apply all of its rounds."""
    study, summary = _run_in_folder(name, [])
    assert (summary["status"], summary["outcomes"], summary["failures"]) == ("completed", {"applied": ROUNDS}, {})
    return study.recording


@contextlib.contextmanager
def _quiet() -> Iterator[None]:
    with warnings.catch_warnings(action="ignore"), contextlib.redirect_stderr(io.StringIO()):
        yield


def _run_in_folder(name: str, faults: list[Fault]) -> tuple[Study, dict[str, Any]]:
    with tempfile.TemporaryDirectory() as runs, _quiet():
        with RunFolder.create(_settings(name).replace(runs=runs), synced=False) as folder:
            study = Study(folder.server(deployed=True), faults)
            study.run()
        return study, _check_folder(folder, study.server.state).summary()


def _check_folder(folder: RunFolder, state: State) -> FederatedRun:
    assert sum(path.stat().st_size for path in folder.path.rglob("*")) < MAX_FOLDER_BYTES
    events = [json.loads(line) for line in (folder.path / EVENTS).read_bytes().splitlines()]
    assert events[-1]["kind"] == "finish"
    saved, run = folder.load(), FederatedRun(folder.path)
    assert (saved.round, _bits(saved.weights)) == (state.round, _bits(state.weights))
    if (folder.path / WEIGHTS).exists():
        assert _bits(state.weights).items() <= _bits(load_weights(folder.path / WEIGHTS)).items()
    for kind, reported in ("round", run.rounds), ("evaluation", run.evaluations):
        assert {each["round"] for each in reported} == {each["round"] for each in events if each["kind"] == kind}
        assert all(math.isfinite(value) for each in reported for value in each["metrics"].values())
    statistics.read(folder.path)
    assert all(line.isprintable() for line in str(run).split("\n"))
    return run


def _layout(tensors: m.Tensors) -> dict[str, Any]:
    return {name: (value.dtype, value.shape) for name, value in tensors.items()}


def _bits(tensors: m.Tensors) -> dict[str, Any]:
    return {name: (value.dtype, value.shape, bytes(as_bytes(value))) for name, value in tensors.items()}
