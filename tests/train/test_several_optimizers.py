"""Several models and optimizers that take turns, in the orders in which scripts call them: equal to one process."""

import contextlib
import copy
import itertools
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils.parametrizations import spectral_norm
from torch.utils.data import DataLoader, TensorDataset

import paceline.nn as pnn
from paceline.monitor.report.loss_curves import curve
from paceline.run.launcher.threads import launch_threads
from tests.support.models import difference, values
from tests.support.raw_events import read

FLOAT = torch.float64


class OneProcess:
    """In place of a worker: the plain loop."""

    rank, world, stopped = 0, 1, False

    def prepare(self, *things: Any) -> Any:
        return things

    def log(self, **_: Any) -> None: ...

    @contextlib.contextmanager
    def evaluate(self) -> Iterator[None]:
        with torch.no_grad():
            yield

    accumulate = contextlib.nullcontext


def pairs(examples: int = 48) -> TensorDataset:
    """Real examples of 4 features, and noise of 3."""
    generator = torch.Generator().manual_seed(3)
    real = 1 + torch.randn(examples, 4, generator=generator, dtype=FLOAT)
    return TensorDataset(real, torch.randn(examples, 3, generator=generator, dtype=FLOAT))


def net(features: int, targets: int, seed: int) -> nn.Sequential:
    model = nn.Sequential(nn.Linear(features, 6), nn.Tanh(), nn.Linear(6, targets)).to(FLOAT)
    generator = torch.Generator().manual_seed(seed)  # threads share the global one
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(0.4 * torch.randn(parameter.shape, generator=generator, dtype=FLOAT))
    return model


class Mean(nn.Module):
    """A running mean, which is linear in what it sees: the mean over workers is that of one process."""

    def __init__(self, features: int) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(features, dtype=FLOAT))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.mean = 0.9 * self.mean + 0.1 * x.detach().mean(0)
        return x


def both_backward_then_both_step(worker: Any, batch: int) -> nn.Module:
    """One loss for both, read from the critic's side and from the generator's, with a clipped norm each."""
    generator, critic = net(3, 4, 1), net(4, 1, 2)
    ours = torch.optim.Adam(generator.parameters(), lr=2e-3)
    theirs = torch.optim.SGD(critic.parameters(), lr=0.05, momentum=0.9)
    loader = DataLoader(pairs(44), batch_size=batch)
    generator, critic, ours, theirs, loader = worker.prepare(generator, critic, ours, theirs, loader)
    for _ in range(2):
        for real, noise in loader:
            (critic(generator(noise)) - critic(real)).square().mean().backward()
            for model, optimizer in ((generator, ours), (critic, theirs)):
                nn.utils.clip_grad_norm_(model.parameters(), 0.05)
                optimizer.step()
            ours.zero_grad()
            theirs.zero_grad()
    return nn.ModuleList([generator, critic])


def critic_often(worker: Any, batch: int) -> nn.Module:
    """The critic steps with each batch, with its weights clamped, and the generator with every fifth."""
    generator, critic = net(3, 4, 1), net(4, 1, 2)
    ours, theirs = (torch.optim.RMSprop(model.parameters(), lr=5e-4) for model in (generator, critic))
    generator, critic, ours, theirs, loader = worker.prepare(
        generator, critic, ours, theirs, DataLoader(pairs(50), batch_size=batch)
    )
    for _ in range(3):
        for number, (real, noise) in enumerate(loader):
            theirs.zero_grad()
            (critic(generator(noise).detach()).mean() - critic(real).mean()).backward()
            theirs.step()
            for parameter in critic.parameters():
                parameter.data.clamp_(-0.1, 0.1)
            if number % 5 == 0:
                ours.zero_grad()
                (-critic(generator(noise)).mean()).backward()
                ours.step()
    return nn.ModuleList([generator, critic])


def one_fake_for_both(worker: Any, batch: int) -> nn.Module:
    """What the generator makes before the critic's step is trained through after it, though the critic is clamped."""
    generator, critic = net(3, 4, 1), net(4, 1, 2)
    ours, theirs = (torch.optim.SGD(model.parameters(), lr=0.05) for model in (generator, critic))
    generator, critic, ours, theirs, loader = worker.prepare(
        generator, critic, ours, theirs, DataLoader(pairs(), batch_size=batch)
    )
    for real, noise in loader:
        fake = generator(noise)
        theirs.zero_grad()
        (critic(fake.detach()).mean() - critic(real).mean()).backward()
        theirs.step()
        ours.zero_grad()
        (-critic(fake).mean()).backward()
        ours.step()
        for parameter in critic.parameters():
            parameter.data.clamp_(-0.1, 0.1)
    return nn.ModuleList([generator, critic])


def switched_off_in_turn(worker: Any, batch: int) -> nn.Module:
    """The critics are off while the generators train, also at `prepare`; each optimizer has two models, and a schedule.
    Forward passes of one step write to the buffers of all, spectral norms and running means; some are evaluated."""
    there, back = nn.Sequential(net(4, 3, 1), Mean(3)), net(3, 4, 2)
    critics = [nn.Sequential(Mean(3), *net(3, 1, 3)), net(4, 1, 4)]
    norm = spectral_norm(critics[0][1]).parametrizations.weight[0]
    with torch.no_grad():
        for vector in (norm._u, norm._v):
            vector.copy_(functional.normalize(torch.arange(1.0, 1 + len(vector), dtype=FLOAT), dim=0))
    ours = torch.optim.Adam(itertools.chain(there.parameters(), back.parameters()), lr=2e-3)
    theirs = torch.optim.Adam(itertools.chain(*(critic.parameters() for critic in critics)), lr=2e-3)
    schedules = [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5) for optimizer in (ours, theirs)]

    def switch(on: bool) -> None:
        for critic in critics:
            critic.requires_grad_(on)

    switch(False)
    prepared = worker.prepare(there, back, *critics, ours, theirs, DataLoader(pairs(), batch_size=batch))
    there, back, *critics, ours, theirs, loader = prepared
    seen = Mean(1)
    for _ in range(2):
        for real, noise in loader:
            switch(False)
            ours.zero_grad()
            fakes = there(real), back(noise)
            sum((critic(fake) - 1).square().mean() for critic, fake in zip(critics, fakes, strict=True)).backward()
            ours.step()
            if worker.rank == 0:
                with worker.evaluate():
                    seen.mean = seen.mean + critics[0][0].mean.sum() + there[1].mean.sum()
            switch(True)
            theirs.zero_grad()
            for critic, fake, right in zip(critics, fakes, (noise, real), strict=True):
                (critic(fake.detach()).square().mean() + (critic(right) - 1).square().mean()).backward()
            theirs.step()
        for schedule in schedules:
            schedule.step()
    worker.seen = seen.mean
    return nn.ModuleList([there, back, *critics])


def one_model(worker: Any, batch: int) -> nn.Module:
    """Two optimizers for the layers of one model, over two batches a step."""
    model = net(4, 3, 1)
    optimizers = [torch.optim.AdamW(model[0].parameters(), lr=3e-3), torch.optim.SGD(model[2].parameters(), lr=0.05)]
    model, *optimizers, loader = worker.prepare(model, *optimizers, DataLoader(pairs(), batch_size=batch))
    for _ in range(2):
        for number, (x, y) in enumerate(loader):
            (functional.mse_loss(model(x), y) / 2).backward()
            if number % 2:
                for optimizer in optimizers:
                    optimizer.step()
                model.zero_grad()
    return model


def scaled_and_restored(worker: Any, batch: int) -> nn.Module:
    """One loss scaler for both; states are saved, loaded and changed in between."""
    generator, critic = net(3, 4, 1), net(4, 1, 2)
    ours = torch.optim.Adam(generator.parameters(), lr=2e-3)
    theirs = torch.optim.RMSprop(critic.parameters(), lr=2e-3)
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0, growth_interval=3)
    generator, critic, ours, theirs, loader = worker.prepare(
        generator, critic, ours, theirs, DataLoader(pairs(), batch_size=batch)
    )
    kept: list[Any] = []
    for epoch in range(2):
        for number, (real, noise) in enumerate(loader):
            theirs.zero_grad()
            scaler.scale(critic(generator(noise).detach()).mean() - critic(real).mean()).backward()
            scaler.unscale_(theirs)
            nn.utils.clip_grad_value_(critic.parameters(), 0.01)
            scaler.step(theirs)
            ours.zero_grad()
            scaler.scale(-critic(generator(noise)).mean()).backward()
            scaler.step(ours)
            scaler.update()
            if (epoch, number) == (0, 2):
                kept = copy.deepcopy([thing.state_dict() for thing in (ours, theirs, critic)])
            if (epoch, number) == (1, 1):
                for thing, state in zip((ours, theirs, critic), kept, strict=True):
                    thing.load_state_dict(state)
            if (epoch, number) == (1, 3):
                for state in theirs.state.values():
                    state["square_avg"].mul_(4)
    return nn.ModuleList([generator, critic])


def soft_actor_critic(worker: Any, batch: int) -> nn.Module:
    """An actor, two critics that one optimizer trains, with slow copies, and a temperature, a parameter of its own."""
    actor, critics = net(4, 2, 1), nn.ModuleList([net(6, 1, 2), net(6, 1, 3)])
    targets = copy.deepcopy(critics).requires_grad_(False)
    temperature = nn.ParameterList([nn.Parameter(torch.zeros(1, dtype=FLOAT))])
    optimizers = [torch.optim.Adam(model.parameters(), lr=3e-3) for model in (critics, actor, temperature)]
    things = worker.prepare(actor, critics, temperature, *optimizers, DataLoader(pairs(), batch_size=batch))
    actor, critics, temperature, for_critics, for_actor, for_temperature, loader = things
    for _ in range(2):
        for number, (state, noise) in enumerate(loader):
            taken, reward = torch.tanh(noise[:, :2]), noise[:, 2:]
            with torch.no_grad():
                after = torch.cat([state, torch.tanh(actor(state))], 1)
                goal = reward + 0.9 * torch.min(*[target(after) for target in targets])
            losses = [functional.mse_loss(critic(torch.cat([state, taken], 1)), goal) for critic in critics]
            for_critics.zero_grad()
            sum(losses).backward()
            for_critics.step()
            if number % 2 == 0:  # as in TD3, less often
                action = torch.tanh(actor(state))
                entropy = -action.square().sum(1, keepdim=True)
                values = torch.min(*[critic(torch.cat([state, action], 1)) for critic in critics])
                for_actor.zero_grad()
                (-(temperature[0].exp().detach() * entropy + values).mean()).backward()
                for_actor.step()
                for_temperature.zero_grad()
                (temperature[0].exp() * (entropy.detach() + 1)).mean().backward()
                for_temperature.step()
            with torch.no_grad():
                for parameter, slow in zip(critics.parameters(), targets.parameters(), strict=True):
                    slow.data.copy_(0.05 * parameter.data + 0.95 * slow.data)
    return nn.ModuleList([actor, critics, temperature])


SCRIPTS = [
    both_backward_then_both_step,
    critic_often,
    one_fake_for_both,
    switched_off_in_turn,
    one_model,
    scaled_and_restored,
    soft_actor_critic,
]
JOBS: list[dict[str, Any]] = [
    {"servers": 2, "piece_bytes": 100, "overlap": "push"},
    {"servers": "colocated", "when": "quorum:2", "assignment": "fixed"},
    {"overlap": "full", "link": "tcp", "when": "ssp:0"},
    {"via": "allreduce"},
]


@pytest.mark.parametrize("job", JOBS, ids=str)
@pytest.mark.parametrize("script", SCRIPTS)
def test_two_workers_equal_one_process(tmp_path: Path, script: Callable[[Any, int], Any], job: dict[str, Any]) -> None:
    workers: dict[int, Any] = {}

    def train(worker: Any) -> None:
        workers[worker.rank] = worker
        script(worker, 4)

    run = launch_threads(train, workers=2, runs=str(tmp_path), **job)
    alone = OneProcess()
    expected = script(alone, 8)
    assert difference(run.weights(), values(expected)) <= 1e-12
    if hasattr(alone, "seen"):
        torch.testing.assert_close(workers[0].seen, alone.seen, rtol=1e-12, atol=1e-12)
    models = copy.deepcopy(list(expected) if isinstance(expected, nn.ModuleList) else [expected])
    run.load_into(*models)
    assert difference(values(models[-1]), values(expected[-1] if len(models) > 1 else expected)) <= 1e-12


@pytest.mark.parametrize(
    "job", [{"when": when} for when in ("ssp:1", "asp", "quorum:1")] + [{"via": "shared"}], ids=str
)
def test_every_example_counts_once(tmp_path: Path, job: dict[str, Any]) -> None:
    """Under policies that do not wait for all, and where a worker breaks out of its loop or returns between steps."""

    def train(worker: Any) -> None:
        generator, critic = net(3, 4, 1), net(4, 1, 2)
        ours, theirs = (torch.optim.SGD(model.parameters(), lr=0.01) for model in (generator, critic))
        generator, critic, ours, theirs, loader = worker.prepare(
            generator, critic, ours, theirs, DataLoader(pairs(53), batch_size=4)
        )
        for epoch in range(3):
            for number, (real, noise) in enumerate(loader):
                (critic(generator(noise).detach()) - critic(real)).mean().backward()
                theirs.step()
                theirs.zero_grad()
                if (worker.rank, epoch, number) == (0, 0, 2):
                    break
                if (worker.rank, epoch, number) == (1, 1, 1):
                    return
                loss = -critic(generator(noise)).mean()
                loss.backward()
                ours.step()
                ours.zero_grad()
                worker.log(loss=loss)

    run = launch_threads(train, workers=3, runs=str(tmp_path), **job)
    events = read(run.folder / "events" / "server-0.jsonl")
    updates = [event for event in events if event["kind"] == "update"]
    used = Counter(i for event in updates for start, stop in event["ranges"] for i in range(start, stop))
    assert used == Counter(dict.fromkeys(range(53), 3))
    assert {event["part"] for event in updates} == {0, 1}
    assert run.metrics["examples"] == max(
        sum(row[2] for event in updates if event["part"] == index for row in event["parts"]) for index in (0, 1)
    )
    assert run.metrics["updates"] == len(updates)
    assert curve(run.folder).examples[-1] <= run.metrics["examples"]


@pytest.mark.parametrize("job", [{}, {"via": "allreduce"}], ids=str)
def test_a_graph_lasts_through_the_step_of_another_optimizer(tmp_path: Path, job: dict[str, Any]) -> None:
    """As in a DCGAN: the generator's images are made before the critic's step, and normalised."""

    def train(worker: Any) -> None:
        generator, critic = nn.Sequential(net(3, 4, 1), nn.BatchNorm1d(4, dtype=FLOAT)), net(4, 1, 2)
        ours, theirs = (torch.optim.Adam(model.parameters()) for model in (generator, critic))
        generator, critic, ours, theirs, loader = worker.prepare(
            generator, critic, ours, theirs, DataLoader(pairs(), batch_size=4)
        )
        for real, noise in loader:
            fake = generator(noise)
            critic.zero_grad()
            (critic(fake.detach()) - critic(real)).mean().backward()
            theirs.step()
            generator.zero_grad()
            (-critic(fake)).mean().backward()
            ours.step()

    run = launch_threads(train, workers=2, runs=str(tmp_path), **job)
    assert run.metrics["examples"] == len(pairs())
    assert run.weights()["0.1.running_mean"].any()


def test_a_count_over_all_epochs_may_differ_between_workers(tmp_path: Path) -> None:
    """Of 43 examples, one worker has a batch less in each epoch. They come together again at the generator's steps."""

    def train(worker: Any) -> None:
        generator, critic = net(3, 4, 1), net(4, 1, 2)
        ours, theirs = (torch.optim.SGD(model.parameters(), lr=0.01) for model in (generator, critic))
        generator, critic, ours, theirs, loader = worker.prepare(
            generator, critic, ours, theirs, DataLoader(pairs(43), batch_size=4)
        )
        batches = 0
        for _ in range(4):
            for real, noise in loader:
                (critic(generator(noise).detach()) - critic(real)).mean().backward()
                theirs.step()
                theirs.zero_grad()
                batches += 1
                if batches % 5 == 0:
                    (-critic(generator(noise)).mean()).backward()
                    ours.step()
                    ours.zero_grad()

    run = launch_threads(train, workers=2, runs=str(tmp_path))
    events = read(run.folder / "events" / "server-0.jsonl")
    steps = [len(event["parts"]) for event in events if event["kind"] == "update" and event["part"] == 0]
    assert steps == [2] * 4
    assert len([event for event in events if event["kind"] == "notice"]) == 1
    assert [event["used"] for event in events if event["kind"] == "epoch"] == [43] * 4


def test_training_ends_for_all_optimizers(tmp_path: Path) -> None:
    """Also without a loader, where each may still make the step that goes with the one at which it ended."""
    rounds: Counter[int] = Counter()

    def train(worker: Any) -> None:
        models = [net(4, 1, 1), net(4, 1, 2)]
        optimizers = [torch.optim.SGD(model.parameters(), lr=0.01) for model in models]
        *models, first, second = worker.prepare(*models, *optimizers)
        x = pairs().tensors[0][worker.rank :: 2]
        while not worker.stopped:
            if (worker.rank, rounds[0]) == (0, 3):
                worker.stop()
            for model, optimizer in zip(models, (first, second), strict=True):
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
            rounds[worker.rank] += 1
        first.step()
        raise AssertionError("training has ended")

    run = launch_threads(train, workers=2, runs=str(tmp_path))
    assert rounds == {0: rounds[0], 1: rounds[0]}
    assert run.metrics["updates"] == 2 * rounds[0]


def test_sparse_tables_go_with_the_optimizer_of_their_module(tmp_path: Path) -> None:
    """Each of two models has a table; the second one trains with every other batch only."""
    ids = torch.arange(48).view(-1, 1) % 7

    def train(worker: Any, batch: int, steps: list[int]) -> list[torch.Tensor]:
        models = [
            nn.Sequential(pnn.Embedding(7, 4, rule=pnn.SGD(0.5), seed=s, dtype=FLOAT), net(4, 1, s)) for s in (1, 2)
        ]
        optimizers = [torch.optim.SGD(model[1].parameters(), lr=0.1) for model in models]
        *models, first, second, loader = worker.prepare(*models, *optimizers, DataLoader(ids, batch_size=batch))
        for number, x in enumerate(loader):
            first.zero_grad()
            models[0](x).square().mean().backward()
            first.step()
            if worker.world == 1:
                models[0][0].update()
            if number % 2:
                (models[1](x) - models[0](x)).square().mean().backward()
                second.step()
                second.zero_grad()
                first.zero_grad()
                if worker.world == 1:
                    models[1][0].update()
                    models[0][0].gradients()
        with worker.evaluate():
            return [model[0](torch.arange(7)) for model in models]

    found: dict[int, list[torch.Tensor]] = {}
    launch_threads(lambda worker: found.update({worker.rank: train(worker, 4, [])}), workers=2, runs=str(tmp_path))
    torch.testing.assert_close(found[0], train(OneProcess(), 8, []), rtol=1e-12, atol=1e-12)


def test_discarded_gradients_turn_overlap_off(tmp_path: Path) -> None:
    """The critic's, of the generator's backward pass."""

    def train(worker: Any) -> None:
        models = [nn.Linear(100, 100), nn.Linear(100, 100)]
        optimizers = [torch.optim.SGD(model.parameters(), lr=1e-3) for model in models]
        generator, critic, ours, theirs = worker.prepare(*models, *optimizers)
        for _ in range(20):
            noise = torch.ones(2, 100)
            theirs.zero_grad()
            critic(generator(noise).detach()).mean().backward()
            theirs.step()
            ours.zero_grad()
            critic(generator(noise)).mean().backward()
            ours.step()

    sent = []
    for overlap in ("none", "push"):
        run = launch_threads(train, workers=2, link="unix", overlap=overlap, runs=str(tmp_path))
        steps = [event for event in read(run.folder / "events" / "worker-0.jsonl") if event["kind"] == "step"]
        sent.append(steps[-1]["bytes_out"] - steps[19]["bytes_out"])
    assert sent[1] < 1.1 * sent[0]
