"""Sparse tables in whole runs: equal to the same model in one process, whatever the shards, links and policy."""

import copy
import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline.nn as pnn
from paceline.errors import ModelError, NonFiniteError
from paceline.model.sparse.table_shard import initial_rows
from paceline.run.launcher.threads import launch_threads
from paceline.store.export import export
from paceline.workers.servers.sparse_tables import MAX_UNUSED_PREFETCHES, RowRequests

torch.set_num_threads(1)
ROWS, DIM, EXAMPLES = 40, 6, 48
RULES = {
    "sgd": (pnn.SGD(lr=0.2), lambda ps: torch.optim.SGD(ps, lr=0.2)),
    "adagrad": (pnn.Adagrad(lr=0.2), lambda ps: torch.optim.Adagrad(ps, lr=0.2)),
}


class Bags(nn.Module):
    """Two lookups in one table and one bag, over a dense layer."""

    def __init__(self, one: nn.Module, bag: nn.Module) -> None:
        super().__init__()
        self.one, self.bag = one, bag
        self.line = nn.Linear(DIM, 1, dtype=torch.float64)
        with torch.no_grad():  # threads share the random state
            self.line.weight.copy_(torch.linspace(-0.5, 0.6, DIM))
            self.line.bias.zero_()

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return self.line(self.one(ids[:, 0]) * self.one(ids[:, 1]) + self.bag(ids)).squeeze(-1)


def ours(rule: Any, **settings: Any) -> Bags:
    common = {"rule": rule, "dtype": torch.float64, "seed": 3, **settings}
    return Bags(pnn.Embedding(ROWS, DIM, **common), pnn.Embedding(ROWS, DIM, mode="sum", **common))


def plain(start: pnn.Embedding) -> Bags:
    values = initial_rows(start.spec, np.arange(ROWS))
    one = nn.Embedding(ROWS, DIM, sparse=True, dtype=torch.float64)
    bag = nn.EmbeddingBag(ROWS, DIM, sparse=True, mode="sum", dtype=torch.float64)
    with torch.no_grad():
        one.weight.copy_(values)
        bag.weight.copy_(values)
    return Bags(one, bag)


def data() -> TensorDataset:
    generator = torch.Generator().manual_seed(0)
    ids = torch.randint(0, ROWS, (EXAMPLES, 3), generator=generator)
    return TensorDataset(ids, torch.randn(EXAMPLES, generator=generator, dtype=torch.float64))


def in_one_process(rule: str) -> Bags:
    """The whole batch of both workers at once."""
    model = plain(ours(RULES[rule][0]).one)
    dense = torch.optim.SGD(model.line.parameters(), lr=0.1)
    sparse = RULES[rule][1]([model.one.weight, model.bag.weight])
    for ids, y in DataLoader(data(), batch_size=8):
        (model(ids) - y).square().mean().backward()
        for optimizer in (dense, sparse):
            optimizer.step()
            optimizer.zero_grad()
    return model


def train(worker: Any, rule: str, seen: dict[str, Any], prefetch: bool = False, **settings: Any) -> None:
    model = ours(RULES[rule][0], **settings)
    optimizer = torch.optim.SGD(model.line.parameters(), lr=0.1)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(data(), batch_size=4))
    if prefetch:
        worker.prefetch(model.bag, lambda batch: batch[0])
    for ids, y in loader:
        (model(ids) - y).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    if worker.rank == 0:
        with worker.evaluate():
            seen["one"] = model.one(torch.arange(ROWS))
            seen["bag"] = model.bag(torch.arange(ROWS), torch.arange(ROWS))
            seen["line"] = model.line.weight.clone()


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize(
    "job",
    [
        {"servers": 1},
        {"servers": 3, "link": "unix"},
        {"servers": 2, "when": "ssp:0", "assignment": "fixed"},
        {"servers": 2, "when": "quorum:2", "assignment": "fixed"},
        {"servers": 2, "overlap": "full"},
    ],
    ids=str,
)
def test_two_workers_equal_one_process(tmp_path: Path, rule: str, job: dict[str, Any]) -> None:
    expected, seen = in_one_process(rule), dict[str, Any]()
    for prefetch in (False, True):
        run = launch_threads(lambda w, p=prefetch: train(w, rule, seen, p), workers=2, runs=str(tmp_path), **job)
        torch.testing.assert_close(seen["one"], expected.one.weight.detach(), rtol=1e-12, atol=1e-12)
        torch.testing.assert_close(seen["bag"], expected.bag.weight.detach(), rtol=1e-12, atol=1e-12)
        torch.testing.assert_close(seen["line"], expected.line.weight.detach(), rtol=1e-12, atol=1e-12)
        ids, rows = run.table("one")
        torch.testing.assert_close(rows, expected.one.weight.detach()[ids], rtol=1e-12, atol=1e-12)


def named() -> Bags:
    """One table has a name of its own, which is not its place in the model."""
    return Bags(pnn.Embedding(ROWS, DIM, dtype=torch.float64, name="words"), ours(None).bag)


@pytest.mark.parametrize("servers", [1, 3])
def test_every_way_to_save_a_model_holds_its_tables(tmp_path: Path, servers: int) -> None:
    ids, _ = data().tensors
    seen: dict[str, Any] = {}

    def fit(worker: Any) -> None:
        model = named()
        optimizer = torch.optim.SGD(model.line.parameters(), lr=0.1)
        model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(data(), batch_size=4))
        untrained = copy.deepcopy(model.state_dict())
        for step, (batch, y) in enumerate(loader, 1):
            (model(batch) - y).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            with torch.no_grad():
                seen[f"step {step}"] = model(ids)
        seen["state"] = model.state_dict()
        worker.save(tmp_path / "own.safetensors")
        model.load_state_dict(seen["state"])
        with pytest.raises(ModelError, match="cannot change its rows"):
            model.load_state_dict(untrained | {key: seen["state"][key] for key in ("line.weight", "line.bias")})

    def assert_loads(state: dict[str, Any], step: int) -> None:
        (model := named()).load_state_dict(state)
        torch.testing.assert_close(model(ids), seen[f"step {step}"], rtol=0, atol=0)

    run = launch_threads(fit, workers=1, servers=servers, save_every=8, runs=str(tmp_path))
    out = tmp_path / "out.safetensors"
    export(run.folder, out)
    run.load_into(loaded := named())
    for state in (seen["state"], loaded.state_dict(), load_file(out), load_file(tmp_path / "own.safetensors")):
        assert_loads(state, 12)
    with pytest.raises(RuntimeError, match=r"Missing key.*one\.rows"):
        named().load_state_dict(run.weights())

    (run.folder / f"tables/words.{servers - 1}.safetensors").unlink()
    with pytest.raises(ModelError, match="trained rows of table words"):
        export(run.folder, out)
    (run.folder / "model.safetensors").unlink()
    assert export(run.folder, out) == "the checkpoint of update 8"
    assert_loads(load_file(out), 8)


@pytest.mark.parametrize("when", ["asp", "ssp:2", "quorum:1"])
def test_every_policy_trains_tables(tmp_path: Path, when: str) -> None:
    seen: dict[str, Any] = {}
    launch_threads(lambda w: train(w, "adagrad", seen), workers=2, servers=2, when=when, runs=str(tmp_path))
    start = initial_rows(ours(RULES["adagrad"][0]).one.spec, np.arange(ROWS))
    assert not torch.equal(seen["one"], start)
    assert torch.isfinite(seen["one"]).all()


def test_a_cache_of_staleness_zero_versions_is_not_wrong_and_a_larger_one_bounds_it(tmp_path: Path) -> None:
    expected, seen = in_one_process("sgd"), dict[str, Any]()
    launch_threads(lambda w: train(w, "sgd", seen, max_staleness=1), workers=2, runs=str(tmp_path))
    difference = (seen["one"] - expected.one.weight).abs().max()
    assert 0 < difference < 0.5


def test_gradients_of_a_table_are_clipped_with_the_rest(tmp_path: Path) -> None:
    seen: dict[str, Any] = {}

    def body(worker: Any) -> None:
        model = ours(pnn.SGD(lr=1.0))
        optimizer = torch.optim.SGD(model.line.parameters(), lr=1.0)
        model, optimizer = worker.prepare(model, optimizer)
        ids = torch.tensor([[1, 2, 2]])
        before = {k: model.one.home.read(np.array([1, 2])).clone() for k in ("one",)}
        line = model.line.weight.detach().clone()
        model(ids).sum().backward()
        worker.clip_grad_norm_(model.parameters(), 0.01)
        optimizer.step()
        with worker.evaluate():
            moved = model.one.home.read(np.array([1, 2])) - before["one"]
            bag = model.bag.home.read(np.array([1, 2])) - initial_rows(model.bag.spec, np.array([1, 2]))
            seen["norm"] = sum(float(x.square().sum()) for x in (moved, bag, model.line.weight - line))
            seen["bias"] = float(model.line.bias.detach())

    torch.manual_seed(0)
    launch_threads(body, workers=1, servers=2, runs=str(tmp_path))
    assert seen["norm"] <= 0.01**2 * (1 + 1e-6)
    assert seen["norm"] > 0


def test_hashed_ids_of_any_size(tmp_path: Path) -> None:
    keys = torch.tensor([-(2**63), -1, 0, 2**63 - 1])
    seen: dict[str, Any] = {}

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.table = pnn.Embedding(None, 4, rule=pnn.SGD(lr=1.0))
            self.bias = nn.Parameter(torch.zeros(1))

        def forward(self, ids: torch.Tensor) -> torch.Tensor:
            return self.table(ids).sum() + self.bias

    def body(worker: Any) -> None:
        model = Model()
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        model(torch.cat([keys, keys[:1]])).backward()
        optimizer.step()
        with worker.evaluate():
            seen["moved"] = model.table(keys) - initial_rows(model.table.spec, np.sort(keys.numpy()))

    run = launch_threads(body, workers=1, servers=2, runs=str(tmp_path))
    expected = torch.tensor([-2.0, -1.0, -1.0, -1.0])[:, None].expand(4, 4)
    torch.testing.assert_close(seen["moved"], expected)
    assert run.table("table")[0].tolist() == sorted(keys.tolist())


def counted(monkeypatch: pytest.MonkeyPatch) -> tuple[list[Any], list[Any]]:
    """The requests of the next runs' workers, and the ids of each pull that they send."""
    asked, pulls = [], []
    pull = RowRequests.pull

    def noted(requests: RowRequests, table: int, parts: Any, after: int) -> list[int]:
        asked.append(requests)
        pulls.append([ids.tolist() for _, ids in parts])
        return pull(requests, table, parts, after)

    monkeypatch.setattr(RowRequests, "pull", noted)
    return asked, pulls


@pytest.mark.parametrize("accumulate", [1, 2])
def test_a_prefetched_batch_is_asked_for_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, accumulate: int) -> None:
    asked, pulls = counted(monkeypatch)
    marks: list[int] = []

    def body(worker: Any) -> None:
        table = pnn.Embedding(ROWS, DIM, rule=pnn.SGD(lr=0.1))
        model = nn.Sequential(table, nn.Linear(DIM, 1))
        loader = DataLoader(TensorDataset(data().tensors[0][:, 0]), batch_size=4)
        model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model[1].parameters(), lr=0.1), loader)
        worker.prefetch(table, lambda batch: batch[0])
        for (ids,) in loader:
            with worker.accumulate():
                marks.append(len(pulls))
                model(ids).sum().backward()
                optimizer.step()
                optimizer.zero_grad()

    launch_threads(body, workers=1, accumulate=accumulate, runs=str(tmp_path))
    # the first batch's rows are asked for as it comes, each other's a batch before; the last asks for nothing
    assert marks == [1, *range(3, EXAMPLES // 4 + 1), EXAMPLES // 4]
    assert len(pulls) == EXAMPLES // 4
    assert not asked[0]._arrived
    assert not asked[0]._unwanted


def test_prefetches_that_are_of_no_use_stop_and_leave_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asked, pulls = counted(monkeypatch)

    def body(worker: Any) -> None:
        table = pnn.Embedding(ROWS, DIM, rule=pnn.SGD(lr=0.1))
        model = nn.Sequential(table, nn.Linear(DIM, 1))
        loader = DataLoader(TensorDataset(data().tensors[0][:, 0]), batch_size=2)
        model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model[1].parameters(), lr=0.1), loader)
        worker.prefetch(table, lambda batch: batch[0] * 0 + 39)
        for (ids,) in loader:
            model(ids % 39).sum().backward()
            optimizer.step()
            optimizer.zero_grad()

    launch_threads(body, workers=1, runs=str(tmp_path))
    useless = [ids for ids in pulls if ids == [[39]]]
    assert MAX_UNUSED_PREFETCHES <= len(useless) <= MAX_UNUSED_PREFETCHES + 2
    assert not asked[0]._arrived


def test_zero_grad_and_late_backward_treat_tables_as_parameters(tmp_path: Path) -> None:
    seen: dict[str, torch.Tensor] = {}
    ids = torch.arange(6).view(2, 3)

    def loop(model: Any, optimizers: list[Any]) -> None:
        def step() -> None:
            for optimizer in optimizers:
                optimizer.step()
            for optimizer in optimizers:
                optimizer.zero_grad()

        model(ids).sum().backward()  # a batch that is left out
        for optimizer in optimizers:
            optimizer.zero_grad()
        model(ids + 6).sum().backward()
        step()
        late = model.one(ids + 12).sum()
        model(ids + 18).sum().backward()
        step()
        late.backward()  # counts in the next step
        model(ids + 24).sum().backward(retain_graph=True)
        step()
        twice = model(ids + 30).sum()
        twice.backward(retain_graph=True)
        twice.backward()
        step()

    def body(worker: Any) -> None:
        model = ours(pnn.SGD(lr=0.5))
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.line.parameters(), lr=0.1))
        loop(model, [optimizer])
        with worker.evaluate():
            seen["one"] = model.one(torch.arange(ROWS))

    reference = plain(ours(pnn.SGD(lr=0.5)).one)
    tables = [reference.one.weight, reference.bag.weight]
    loop(reference, [torch.optim.SGD(reference.line.parameters(), lr=0.1), torch.optim.SGD(tables, lr=0.5)])
    launch_threads(body, workers=1, runs=str(tmp_path))
    torch.testing.assert_close(seen["one"], reference.one.weight.detach(), rtol=1e-12, atol=1e-12)


def test_a_grad_scaler_reaches_tables(tmp_path: Path) -> None:
    seen: dict[str, torch.Tensor] = {}
    batches = [torch.arange(6).view(2, 3) + i for i in range(4)]

    def body(worker: Any) -> None:
        model = ours(pnn.SGD(lr=0.5))
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.line.parameters(), lr=0.1))
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**20)
        for i, ids in enumerate(batches):
            scaler.scale(model(ids).sum() * (float("inf") if i == 1 else 1.0)).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        with worker.evaluate():
            seen["one"] = model.one(torch.arange(ROWS))
            seen["line"] = model.line.weight.clone()

    def unscaled(worker: Any) -> None:
        model = ours(pnn.SGD(lr=0.5))
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.line.parameters(), lr=0.1))
        scaler = torch.amp.GradScaler("cpu")
        scaler.scale(model(batches[0]).sum()).backward()
        scaler.unscale_(optimizer)
        scaler.step(optimizer)

    reference = plain(ours(pnn.SGD(lr=0.5)).one)
    tables = [reference.one.weight, reference.bag.weight]
    optimizers = [torch.optim.SGD(reference.line.parameters(), lr=0.1), torch.optim.SGD(tables, lr=0.5)]
    for i, ids in enumerate(batches):
        if i != 1:
            reference(ids).sum().backward()
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
    launch_threads(body, workers=1, runs=str(tmp_path))
    torch.testing.assert_close(seen["one"], reference.one.weight.detach(), rtol=1e-9, atol=1e-9)
    torch.testing.assert_close(seen["line"], reference.line.weight.detach(), rtol=1e-9, atol=1e-9)
    with pytest.raises(ModelError, match="unscale_"):
        launch_threads(unscaled, workers=1, runs=str(tmp_path))


def test_padding_and_freezing_are_those_of_torch() -> None:
    table = pnn.Embedding(ROWS, DIM, padding_idx=-1, rule=pnn.SGD(lr=1.0))
    assert not table(torch.tensor([ROWS - 1])).any()
    table.requires_grad_(False)
    assert not table(torch.tensor([1])).requires_grad
    with pytest.raises(ModelError, match="padding_idx = 40"):
        pnn.Embedding(ROWS, DIM, padding_idx=ROWS)
    for wrong in (torch.tensor([1.0]), torch.tensor([True])):
        with pytest.raises(ModelError, match="give integers"):
            table(wrong)
    with pytest.raises(ModelError, match="without a mode"):
        table(torch.tensor([1]), torch.tensor([0]))


@pytest.mark.parametrize(
    ("ids", "what"),
    [(lambda batch: batch[0] + ROWS, "in a table of 40 rows"), (lambda batch: None, "returned NoneType for a batch")],
)
def test_what_a_prefetch_function_gives_is_checked(tmp_path: Path, ids: Any, what: str) -> None:
    def body(worker: Any) -> None:
        model = ours(pnn.SGD())
        loader = DataLoader(data(), batch_size=4)
        model, _, loader = worker.prepare(model, torch.optim.SGD(model.line.parameters(), lr=0.1), loader)
        worker.prefetch(model.one, ids)
        next(iter(loader))

    with pytest.raises(ModelError, match=what):
        launch_threads(body, workers=1, runs=str(tmp_path))


def test_copies_and_names_of_tables(tmp_path: Path) -> None:
    def body(worker: Any) -> None:
        model = ours(pnn.SGD())
        model, _ = worker.prepare(model, torch.optim.SGD(model.line.parameters(), lr=0.1))
        average = copy.deepcopy(model)
        assert torch.equal(average.one(torch.arange(3)), model.one(torch.arange(3)))
        with pytest.raises(ModelError, match="lives on the run's servers"):
            pickle.dumps(model)

    run = launch_threads(body, workers=1, runs=str(tmp_path))
    with pytest.raises(ModelError, match=r"no table 'onn'.*one"):
        run.table("onn")

    def misnamed(worker: Any) -> None:
        model = nn.Sequential(pnn.Embedding(ROWS, DIM, name="../x"), nn.Linear(DIM, 1))
        worker.prepare(model, torch.optim.SGD(model[1].parameters(), lr=0.1))

    with pytest.raises(ModelError, match=r"invalid table name '\.\./x'"):
        launch_threads(misnamed, workers=1, runs=str(tmp_path))


def test_users_mistakes_are_named(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match="id 40 in a table of 40 rows"):
        ours(pnn.SGD())(torch.tensor([[1, 2, 40]]))
    with pytest.raises(ModelError, match="0 rows"):
        pnn.Embedding(0, 3)

    def poisoned(worker: Any) -> None:
        model = ours(pnn.SGD())
        model, optimizer = worker.prepare(model, torch.optim.SGD(model.line.parameters(), lr=0.1))
        (model(torch.tensor([[1, 2, 3]])) * float("nan")).sum().backward()
        model.line.zero_grad()
        optimizer.step()

    with pytest.raises(NonFiniteError, match="table one"):
        launch_threads(poisoned, workers=1, runs=str(tmp_path))

    def shared(worker: Any) -> None:
        model = ours(pnn.SGD())
        worker.prepare(model, torch.optim.SGD(model.line.parameters(), lr=0.1))

    with pytest.raises(ModelError, match="sparse=True"):
        launch_threads(shared, workers=1, via="shared", runs=str(tmp_path))


def test_outside_a_run_the_rows_are_here() -> None:
    model = ours(pnn.SGD(lr=0.5))
    reference = plain(model.one)
    ids = torch.tensor([[1, 2, 3], [1, 1, 4]])
    for each in (model, reference):
        each(ids).sum().backward()
    torch.optim.SGD([reference.one.weight, reference.bag.weight], lr=0.5).step()
    for name in ("one", "bag"):
        getattr(model, name).update()
    torch.testing.assert_close(model(ids), reference(ids))
