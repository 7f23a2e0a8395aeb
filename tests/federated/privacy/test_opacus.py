"""Example-level privacy with real Opacus, and the site's own ledger."""

import functools
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from opacus import PrivacyEngine
from opacus.optimizers import DPOptimizer
from opacus.utils.batch_memory_manager import wrap_data_loader
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    RandomSampler,
    Subset,
    TensorDataset,
    WeightedRandomSampler,
    random_split,
)

from paceline.errors import PacelineError, SaveError
from paceline.federated import Limits, Settings, simulate
from paceline.federated.messages import Failure, Train
from paceline.federated.privacy import epsilon
from paceline.federated.site import Site
from paceline.run.launcher.threads import launch_threads
from paceline.utils.log import notice

pytestmark = pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full backward hook")
either_order = pytest.mark.parametrize("prepare_first", [False, True])
WIDTH = 10_000


def build(batch_size=32, load=DataLoader):
    """Example i has a gradient of 10 in weight i. All other weights see only noise."""
    model = torch.nn.Linear(WIDTH, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    loader = load(TensorDataset(10 * torch.eye(64, WIDTH)), batch_size)
    return model, torch.optim.SGD(model.parameters(), lr=1), loader


def train(worker, prepare_first=False, batch_size=32, edit=lambda *given: given, load=DataLoader, **options):
    def private(model, optimizer, loader):
        given = {"noise_multiplier": 1.0, "max_grad_norm": 2.0} | options
        return PrivacyEngine().make_private(module=model, optimizer=optimizer, data_loader=loader, **given)

    first, second = (worker.prepare, private) if prepare_first else (private, worker.prepare)
    model, optimizer, loader = second(*first(*build(batch_size, load)))
    optimizer, loader = edit(optimizer, loader)
    torch.manual_seed(0)
    for (x,) in loader:
        optimizer.zero_grad()
        model(x).mean().backward()
        optimizer.step()
    return model


def task(round=1, run="", **settings):
    return Train(Settings(**settings).for_clients(), round, weights={"weight": torch.zeros(1, WIDTH)}, run=run)


def update(settings=None, script=train, **options):
    site = Site(functools.partial(script, **options), "a", seed=0)
    (answer,) = site.handle(task(**settings or {}))
    if site.error:
        raise site.error
    return answer


@either_order
def test_noise_and_batches_are_secret(prepare_first):
    first, second = (update(prepare_first=prepare_first) for _ in range(2))
    assert first.delta["weight"][0, 64:].std() == pytest.approx(2**0.5 * 2 / 32, rel=0.05)
    assert not first.delta["weight"][0, 64:].equal(second.delta["weight"][0, 64:])
    assert (first.weight, first.epsilon) == (64, epsilon(1, 0.5, 2))
    first, second = (update(prepare_first=prepare_first, noise_multiplier=0) for _ in range(2))
    assert not first.delta["weight"].equal(second.delta["weight"])
    assert first.epsilon == float("inf")


@either_order
def test_without_randomness_the_update_is_that_of_plain_opacus(prepare_first):
    given = {"noise_multiplier": 0, "poisson_sampling": False}
    alone = train(SimpleNamespace(prepare=lambda *things: things), **given)
    assert update(prepare_first=prepare_first, **given).delta["weight"].equal(next(alone.parameters()))


def split_batches(optimizer, loader):
    return optimizer, wrap_data_loader(data_loader=loader, max_batch_size=8, optimizer=optimizer)


@either_order
@pytest.mark.parametrize(
    ("given", "rate", "steps"),
    [
        ({"settings": {"local_steps": 1}}, 0.5, 1),
        ({"settings": {"algorithm": "scaffold"}}, 0.5, 2),
        ({"batch_size": 1}, 1 / 64, 64),  # A third of these batches are empty.
        ({"clipping": "per_layer", "max_grad_norm": [1.0]}, 0.5, 2),
        ({"edit": split_batches}, 0.5, 2),
        ({"poisson_sampling": False}, 1, 2),
        ({"edit": lambda optimizer, loader: (optimizer, list(loader) * 2)}, 1, 4),
        ({"edit": lambda optimizer, loader: (optimizer, build()[2])}, 1, 2),
    ],
)
def test_the_ledger_counts_what_the_loop_really_did(prepare_first, given, rate, steps):
    assert update(prepare_first=prepare_first, **given).epsilon == epsilon(1, rate, steps)


def sampled(sampler):
    return {"poisson_sampling": False, "load": lambda data, size: DataLoader(data, size, sampler=sampler)}


def changed(change):
    return {"edit": lambda optimizer, loader: (optimizer, (change(x) for (x,) in loader))}


def accumulated(optimizer, loader):
    for index, batch in enumerate(loader):
        optimizer.signal_skip_step(index % 2 == 0)
        yield batch


TWICE = [0, 1, 0, 2]
ROWS = 10 * torch.eye(64, WIDTH)


@either_order
@pytest.mark.parametrize(
    ("given", "copies", "rate", "steps"),
    [
        (sampled(RandomSampler(range(64))), 1, 1, 2),
        (sampled(RandomSampler(range(1), replacement=True, num_samples=3)), 3, 1, 1),
        (sampled(WeightedRandomSampler([1, 0], 2)), 2, 1, 1),
        (sampled(TWICE) | {"edit": split_batches}, 2, 1, 1),
        (sampled(TWICE) | {"batch_size": 2}, 1, 1, 2),
        (sampled(TWICE) | {"batch_size": 2, "edit": lambda o, loader: (o, accumulated(o, loader))}, 2, 1, 1),
        ({"poisson_sampling": False, "load": lambda data, _: DataLoader(data, batch_sampler=[TWICE, [5]])}, 2, 1, 2),
        ({"poisson_sampling": False, "load": lambda data, size: DataLoader(Subset(data, TWICE), size)}, 2, 1, 1),
        ({"load": lambda data, _: DataLoader(ConcatDataset([data, Subset(data, range(8))]), 36)}, 2, 0.75, 2),
        ({"load": lambda data, size: DataLoader(ConcatDataset(random_split(data, [32, 32])), size)}, 1, 0.5, 2),
        (changed(lambda x: [torch.cat([x, x + 1, x + 2])]), 3, 1, 2),
        ({"edit": lambda optimizer, _: (optimizer, [[ROWS[TWICE]], [ROWS[:4]]])}, 2, 1, 2),
    ],
)
def test_an_example_that_occurs_twice_in_a_step_halves_the_noise(prepare_first, given, copies, rate, steps):
    assert update(prepare_first=prepare_first, **given).epsilon == pytest.approx(epsilon(1 / copies, rate, steps))


def test_skipped_batches_lose_credit():
    def skipping(sizes):
        def edit(optimizer, loader):
            return optimizer, [steps.append(x) or [x] for _ in range(2) for (x,) in loader if len(x) not in sizes]

        steps = []
        return update(batch_size=1, edit=edit).epsilon, len(steps)

    # A batch that is known to have rows holds each example with a higher probability.
    assert skipping({0})[0] == pytest.approx(epsilon(1, (1 / 64) / (1 - (63 / 64) ** 64), 128))
    spent, steps = skipping({1})
    assert spent == epsilon(1, 1, steps)


@pytest.mark.parametrize("round", [1, 2, 3])
def test_a_look_at_one_batch_and_a_limit_on_steps_keep_the_credit(round):
    def edit(optimizer, loader):
        next(iter(loader))
        return optimizer, loader

    site = Site(functools.partial(train, batch_size=16, edit=edit), "a", seed=0)
    assert site.handle(task(round, local_steps=3))[0].epsilon == epsilon(1, 0.25, 3)


def test_a_skipped_round_costs_nothing():
    assert update(edit=lambda optimizer, loader: (optimizer, [])).epsilon == 0


def test_training_that_bypasses_the_ledger_is_an_error():
    def by_hand(worker):
        DPOptimizer(worker.prepare(*build())[1], noise_multiplier=1, max_grad_norm=1, expected_batch_size=1)

    with pytest.raises(PacelineError, match="has not seen Opacus's optimizer"):
        update(script=by_hand)
    with pytest.raises(PacelineError, match="only 0 of 1 optimizer steps"):
        update(batch_size=64, edit=lambda optimizer, loader: (optimizer.original_optimizer, loader))
    with pytest.raises(PacelineError, match="weight is trained without noise"):
        update(script=lambda worker: train(worker, edit=lambda o, _: (o, []))._module.weight.data.add_(1))
    with pytest.raises(PacelineError, match="cannot account for"):
        update(prepare_first=True, grad_sample_mode="ghost")


@either_order
def test_a_change_before_between_or_after_the_noisy_steps_is_an_error(prepare_first):
    def batches(optimizer, loader, position):
        drawn = list(loader)
        yield from drawn[:position]
        optimizer.params[0].data[0, 0] += 1
        yield from drawn[position:]

    for position in range(3):
        with pytest.raises(PacelineError, match="weight has changed outside Opacus's steps"):
            update(prepare_first=prepare_first, edit=lambda o, loader, at=position: (o, batches(o, loader, at)))


def test_the_ledger_survives_restarts_dropped_updates_and_new_runs(tmp_path):
    def ask(task):
        script = functools.partial(train, batch_size=64)
        return Site(script, "a", folder=tmp_path, limits=Limits(max_epsilon=8)).handle(task)[0]

    assert [ask(task(1)).epsilon, ask(task(5)).epsilon] == pytest.approx([4.729, 7.077], abs=1e-3)
    assert ask(task(1, run="another", delta=0.5, max_epsilon=100)).error == "BudgetError"


def test_an_earlier_plain_update_voids_the_guarantee(tmp_path):
    Site(lambda worker: worker.prepare(*build()), "a", folder=tmp_path).handle(task())
    (refusal,) = Site(train, "a", folder=tmp_path, limits=Limits(max_epsilon=8)).handle(task())
    assert (refusal.error, "a new folder" in refusal.detail) == ("LimitError", True)


def test_no_update_leaves_unless_its_cost_is_saved():
    class Full(dict):
        def __setitem__(self, key, record):
            raise SaveError("disk full")

    assert Site(train, "a", store=Full(), seed=0).handle(task()) == [Failure(1, "SaveError")]


@pytest.mark.parametrize("secure", [False, True])
def test_a_run_stops_at_its_example_level_budget(tmp_path, capsys, secure):
    def script(worker):
        train(worker, prepare_first=worker.index % 2, batch_size=64)

    run = simulate(script, rounds=1, max_epsilon=8, secure_aggregation=secure, runs=str(tmp_path), processes=1)
    assert "example-level ε 4.729" in capsys.readouterr().err
    run = simulate(script, resume=run.folder, rounds=9, processes=1)
    assert [each["updates"] for each in run.rounds] == [2, 2, 0]
    assert (run.epsilon, run.example_epsilon) == (None, pytest.approx(7.077, abs=1e-3))
    assert "privacy budget spent" in capsys.readouterr().err


def test_one_plain_update_removes_the_runs_epsilon(tmp_path):
    def script(worker):
        return worker.prepare(*build()) if (worker.round, worker.index) == (2, 1) else train(worker)

    run = simulate(script, rounds=3, runs=str(tmp_path), processes=1)
    assert ["example_epsilon" in each for each in run.rounds] == [True, False, False]
    assert run.example_epsilon is None


@pytest.mark.parametrize("every", [1, 2])
def test_an_ordinary_run_raises_or_warns(tmp_path, capsys, every):
    def script(worker):
        model = train(worker, prepare_first=True, noise_multiplier=0, poisson_sampling=False)
        assert model._module.weight[0, :64].tolist() == pytest.approx([-2 / 32] * 64, rel=1e-4)

    notice.cache_clear()
    launch_threads(script, workers=1, every=every, runs=str(tmp_path))
    assert "Opacus's ε does not hold" in capsys.readouterr().err
    with pytest.raises(PacelineError, match="paceline federate"):
        launch_threads(train, workers=1, every=every, runs=str(tmp_path))


def test_the_guides_example(tmp_path):
    guide = (Path(__file__).parents[3] / "docs/guides/privacy.md").read_text("utf-8")
    (script := tmp_path / "private.py").write_text(re.search(r"```python[^\n]*\n(.*?)```", guide, re.S)[1])
    run = simulate(f"{script}:train", clients=3, rounds=50, max_epsilon=3, runs=str(tmp_path), processes=1)
    assert 2.7 < run.example_epsilon <= 3
    assert run.metrics["accuracy"] > 0.8
