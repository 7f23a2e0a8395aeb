"""`SyncBatchNorm` among workers, compared with one process on the global batch."""

import contextlib
import copy
import json
import os
import signal
import time
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import paceline
from paceline.model.batch_norm import replaced, training_layers, whole_batch_norm
from paceline.run.launcher.threads import launch_threads
from paceline.train import sync_batch_norm as said
from paceline.utils.log import notice
from tests.support.models import HANGS_S
from tests.support.said import warnings_in

BACKENDS = ["servers", "allreduce"]


class NormAct(nn.SyncBatchNorm):
    """Has the form of timm's SyncBatchNormAct."""

    def forward(self, x):
        return super().forward(x).tanh()


def network():
    first, second = nn.SyncBatchNorm(3, momentum=None), NormAct(4)
    model = nn.Sequential(first, nn.Linear(3, 4), second, nn.Linear(4, 4), nn.SyncBatchNorm(4), nn.Linear(4, 1))
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        parameter.data = torch.randn(parameter.shape, generator=generator)
    return model.double()


def rows(count):
    return torch.randn(count, 3, generator=torch.Generator().manual_seed(1), dtype=torch.float64)


def loss_of(model, x):
    return (model(x) - x[:, :1]).square().mean()


def fit(worker, count, body=None, window=1, batch=4):
    """Train for two epochs. Without a worker, this is the one process that two workers should equal."""
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
    loader = DataLoader(rows(count), batch if worker else 2 * batch)
    if worker:
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for _ in range(2):
        batches = loader if worker else list(loader)
        for index, x in enumerate(batches):
            with worker.accumulate() if worker and window > 1 else contextlib.nullcontext():
                if body is not None:
                    body(worker, model, optimizer, x)
                    continue
                first = index - index % window
                share = 1 if worker else len(x) / sum(map(len, batches[first : first + window]))
                (share * loss_of(model, x)).backward()
                if worker or index % window == window - 1 or index == len(batches) - 1:
                    optimizer.step()
                    optimizer.zero_grad()
    return model.state_dict()


@pytest.fixture
def run(tmp_path, capsys):
    """Return the weights and the warnings of two workers."""

    def launch(train, **settings):
        notice.cache_clear()
        weights = launch_threads(train, runs=str(tmp_path), **{"workers": 2} | settings).weights()
        return weights, [line.removeprefix("paceline: ") for line in warnings_in(capsys.readouterr().err)]

    return launch


def assert_equal(found, expected):
    torch.testing.assert_close(dict(found), dict(expected), rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize("via", BACKENDS)
@pytest.mark.parametrize(
    ("count", "settings"),
    [(21, {}), (19, {}), (29, {"accumulate": 2}), (27, {"accumulate": 2}), (21, {"recompute": 1})],
    ids=["2 and 3 rows", "one has no batch", "accumulation", "one has fewer micro-batches", "recompute"],
)
def test_workers_equal_one_process(run, via, count, settings):
    window = settings.get("accumulate", 1)
    weights, warnings = run(lambda worker: fit(worker, count, window=window), via=via, **settings)
    assert_equal(weights, fit(None, count, window=window))
    assert warnings == []


def weighted(is_late):
    def body(worker, model, optimizer, x):
        counts = 1 + x[:, 1:2].abs()
        if worker and not is_late:
            worker.weight(counts.sum())
        (((model(x) - x[:, :1]).square() * counts).sum() / counts.sum()).backward()
        if worker and is_late:
            worker.weight(counts.sum())
        optimizer.step()
        optimizer.zero_grad()

    return body


def test_stated_weights_scale_the_exchange_and_late_ones_warn(run):
    weights, warnings = run(lambda worker: fit(worker, 16, weighted(False)))
    assert_equal(weights, fit(None, 16, weighted(False)))
    assert warnings == []
    assert run(lambda worker: fit(worker, 16, weighted(True)))[1] == [said.OTHER_WEIGHT]


def test_workers_may_have_different_loss_scales(run):
    def train(worker):
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0 ** (1 + worker.rank) if worker else 1.0)

        def body(worker, model, optimizer, x):
            scaler.scale(loss_of(model, x)).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()

        return fit(worker, 16, body)

    assert_equal(run(train)[0], train(None))


def with_extra_pass(place, has_graph, ranks=(0,)):
    def body(worker, model, optimizer, x):
        def extra(here):
            if here == place and (worker is None or worker.rank in ranks) and model[0].num_batches_tracked < 4:
                with torch.set_grad_enabled(has_graph):
                    model(2 * rows(5))

        extra("first")
        loss = loss_of(model, x)
        extra("before backward")
        loss.backward()
        extra("before the step")
        optimizer.step()
        optimizer.zero_grad()
        extra("last")

    return body


@pytest.mark.parametrize(
    ("place", "has_graph", "via"),
    [
        ("first", False, "servers"),
        ("before backward", True, "allreduce"),
        ("before the step", True, "servers"),
        ("before the step", False, "allreduce"),
        ("last", True, "servers"),
        ("last", False, "allreduce"),
    ],
)
def test_a_pass_that_one_worker_makes_alone_counts_once(run, place, has_graph, via):
    body = with_extra_pass(place, has_graph)
    weights, warnings = run(lambda worker: fit(worker, 24, body), via=via)
    assert_equal(weights, fit(None, 24, body))
    assert warnings == [said.ALONE]


def test_a_pass_that_all_workers_make_on_the_same_rows_counts_once(run):
    body = with_extra_pass("last", False, ranks=(0, 1))
    weights, warnings = run(lambda worker: fit(worker, 24, body))
    assert_equal(weights, fit(None, 24, body))
    assert warnings == []


def test_an_extra_pass_that_looks_like_the_training_pass_warns(run):
    _, warnings = run(lambda worker: fit(worker, 24, with_extra_pass("first", True)))
    assert said.NO_BACKWARD in warnings


def test_one_worker_may_run_the_model_while_the_other_waits_in_a_call(run):
    def train(worker):
        model = network()
        model, _ = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.02))
        if worker.rank == 0:
            assert torch.allclose(copy.deepcopy(model)(rows(4)), network()(rows(4)))
        assert worker.all_gather("after the pass", worker.rank, HANGS_S) == {0: 0, 1: 1}

    assert run(train)[1] == [said.ALONE]


def test_a_gradient_penalty_trains_with_each_workers_own_statistics(run):
    def body(worker, model, optimizer, x):
        (gradient,) = torch.autograd.grad(model(x.requires_grad_()).square().sum(), x, create_graph=True)
        (1e-4 * gradient.square().mean()).backward()
        optimizer.step()
        optimizer.zero_grad()

    weights, warnings = run(lambda worker: fit(worker, 16, body))
    assert warnings == [said.SECOND_ORDER]
    assert not torch.equal(weights["1.weight"], network()[1].weight)


@pytest.mark.parametrize("settings", [{"when": "asp"}, {"every": 2}, {"via": "gossip"}], ids=str)
def test_workers_that_are_not_in_step_warn(run, settings):
    _, warnings = run(lambda worker: fit(worker, 16), **settings)
    assert [each for each in warnings if "SyncBatchNorm" in each] == [said.NOT_IN_STEP]


def test_fsdp_ranks_warn(tmp_path):
    run = paceline.launch(fit_16, workers=1, parallel={"fsdp": 2}, threads=1, runs=str(tmp_path))
    assert said.SPLIT in (run.folder / "log" / "worker-0.log").read_text()


def fit_16(worker):
    fit(worker, 16)


def fail_and_return(worker):
    """Worker 1 dies before a forward pass. The others go on slowly until its replacement has made three steps."""
    folder, model, data = Path(worker.args["folder"]), network(), rows(4000)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(range(len(data)), 4))
    is_replacement = worker.rank == 1 and (folder / "died").exists()
    own_batches = []  # The replacement would continue a number, or the index of `enumerate`.
    for indices in loader:
        own_batches.append(indices)
        if worker.rank == 1 and len(own_batches) == 3 and not is_replacement:
            (folder / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        (folder / f"batch-{worker.version}-{worker.rank}").write_text(json.dumps(indices.tolist()))
        loss = loss_of(model, data[indices])
        time.sleep(0.1)  # The replacement then arrives in the middle of a pass.
        loss.backward()
        if is_replacement and len(own_batches) == 3:
            worker.stop()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("via", BACKENDS)
def test_every_step_has_one_processs_statistics_when_a_worker_fails_and_joins(tmp_path, via):
    job = {"workers": 3, "via": via, "on_failure": "restart", "threads": 1, "lease_s": HANGS_S}
    run = paceline.launch(fail_and_return, runs=str(tmp_path), args={"folder": str(tmp_path)}, **job)
    model, data, sizes = network(), rows(4000), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
    while files := list(tmp_path.glob(f"batch-{len(sizes)}-*")):
        loss_of(model, data[[index for file in files for index in json.loads(file.read_text())]]).backward()
        optimizer.step()
        optimizer.zero_grad()
        sizes.append(len(files))
    assert (sizes[0], min(sizes), sizes[-1]) == (3, 2, 3)
    assert_equal(run.weights(), model.state_dict())


@pytest.mark.parametrize("via", BACKENDS)
def test_the_other_goes_on_if_a_worker_leaves_between_its_passes(run, via):
    class Left(Exception):
        pass

    def body(worker, model, optimizer, x):
        loss = loss_of(model, x)
        if worker.rank == 1:
            raise Left
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    def train(worker):
        with contextlib.suppress(Left):
            fit(worker, 16, body)

    weights, warnings = run(train, via=via)
    assert said.NO_BACKWARD in warnings
    assert weights["0.num_batches_tracked"] == 8


def test_a_layer_that_is_kept_from_the_process_group_can_be_divided(monkeypatch):
    """Machines replace `batch_norm` around the wrapper that a library's process group makes necessary."""
    model, plain, sizes = network(), network(), []
    expected = plain(rows(6))

    def whole(values, *operands):
        sizes.append(len(values))
        return whole_batch_norm(lambda _, own: [own], values, *operands)

    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    with contextlib.ExitStack() as cleanup:
        said.keep_local(said.sync_layers(model), cleanup)
        with replaced(training_layers(model), whole):
            torch.testing.assert_close(model(rows(6)), expected)
    assert sizes == [6] * 3
    assert_equal(model.state_dict(), plain.state_dict())
    assert all(each.training and "forward" not in vars(each) for each in model.modules())
