"""An accelerator is checked as strictly as the CPU, and draws the CPU's noise when it shares a batch with one."""

import queue
import types

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import paceline
from paceline.config.parallel import Parallel
from paceline.errors import ModelError
from paceline.machines.divided.division import find_division
from paceline.model.float32 import has_full_precision
from paceline.model.passes.micro_batches import Workload
from paceline.split.link_mesh import LinkMesh
from paceline.split.pipeline import Pipeline
from paceline.split.sharing import common_draws, randomness
from paceline.split.sharing.shared_model import SharedModel
from tests.devices import fake_device

CPU, DEVICE = torch.device("cpu"), torch.device("fake", 0)


def trial(way, loss_of):
    """Check a loss as a divided batch or as a pipeline's micro-batches."""
    torch.manual_seed(0)
    model, x = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3)).to(DEVICE), torch.randn(4, 3).to(DEVICE)
    mesh, loss_fn = LinkMesh(Parallel(), 0, None, DEVICE), lambda rows: loss_of(model(rows))
    work = Workload(loss_fn, x, is_loss=True, parts=[slice(0, 2), slice(2, 4)])
    if way == "divided":
        return find_division(model, work, mesh)
    return Pipeline.as_only_way(SharedModel(model, list(model), mesh, Parallel()), Parallel(), None)._probe.plan(work)


@pytest.mark.parametrize("way", ["divided", "pipeline"])
def test_a_loss_that_is_a_thousandth_off_is_refused(way):
    assert trial(way, lambda y: y.square().mean() + 1).batched == [0]
    with pytest.raises(ModelError, match="weighted mean"):
        trial(way, lambda y: y.square().mean() + 1 + 1e-3 * len(y))


@pytest.mark.parametrize("way", ["divided", "pipeline"])
def test_trials_run_without_tf32_and_restore_it(way):
    flags = queue.SimpleQueue()  # A trial would undo additions to a list or a set.
    cuda, cudnn = torch.backends.cuda.matmul, torch.backends.cudnn
    cuda.allow_tf32 = True
    try:
        trial(way, lambda y: flags.put((cuda.allow_tf32, cudnn.allow_tf32)) or y.mean())
        seen = {flags.get() for _ in range(flags.qsize())}
        assert (seen, cuda.allow_tf32, cudnn.allow_tf32) == ({(False, False)}, True, True)
    finally:
        cuda.allow_tf32 = False


def test_a_device_that_always_shortens_float32_is_recognized(monkeypatch):
    assert has_full_precision(DEVICE)
    monkeypatch.setattr(torch.Tensor, "__matmul__", lambda a, b: torch.mm(a.half().float(), b))
    assert not has_full_precision(DEVICE)


def draw_all(device):
    torch.manual_seed(0)
    ones = torch.ones(5, 7, device=device)
    return [
        torch.randn_like(ones.T),
        torch.rand(20, device=device, dtype=torch.bfloat16),
        torch.randint(9, (20,), device=device),
        torch.randperm(20, device=device),
        torch.randn(3),
        F.dropout(ones),
        torch.bernoulli(ones / 2),
        torch.multinomial(ones, 2),
        torch.normal(ones, ones),
        torch.poisson(ones),
        torch.distributions.Gamma(ones, ones).sample(),
        torch.distributions.Beta(ones, ones).sample(),
        torch.randn(3, device=device, generator=torch.Generator(device).manual_seed(1)),
    ]


def beside_a_cpu():
    on_cpu = common_draws.Draws.sample(CPU)
    return types.SimpleNamespace(
        device=DEVICE, size=2, parallel=Parallel(pipeline=2), all_gather=lambda _, own, kind: [on_cpu, own]
    )


def test_a_device_beside_a_cpu_draws_what_the_cpu_does():
    expected, mesh = draw_all(CPU), beside_a_cpu()
    with common_draws.drawing_alike(mesh) as cause:
        found = draw_all(DEVICE)
        torch.testing.assert_close([each.cpu() for each in found], expected, rtol=0, atol=0)
        with randomness.unit_stream(DEVICE):
            state = torch.get_rng_state()
            torch.randn(3, device=DEVICE)
            assert torch.get_rng_state().equal(state), "a block draws on its device"
        mesh.size = 1
        alone = draw_all(DEVICE)
    assert "ranks 0 (cpu) and 1 (test device)" in cause
    assert [each.device for each in found] == [each.device for each in alone]
    assert not alone[4].equal(expected[4])


def test_equal_devices_keep_their_generators_although_their_hosts_differ():
    expected, mesh, other = draw_all(DEVICE), beside_a_cpu(), common_draws.Draws.sample(DEVICE)
    other.on_host["exponential"].reverse()
    mesh.all_gather = lambda _, own, kind: [other, own]
    with common_draws.drawing_alike(mesh) as cause:
        torch.manual_seed(0)
        assert torch.randn_like(expected[0]).equal(expected[0])
        assert torch.randn(3).equal(expected[4])
    assert cause


def test_a_device_s_own_generator_is_replaced_by_one_that_follows_its_seeds():
    kernels, generator = common_draws._Kernels(beside_a_cpu(), True, (), ""), torch.Generator()
    for seed in (1, 1, 2):
        generator.manual_seed(seed)
        expected = torch.Generator().manual_seed(seed)
        for _ in range(2):
            assert torch.rand(3, generator=kernels.stand_in(generator)).equal(torch.rand(3, generator=expected))


def denoise(worker):
    """Machine 0 stays on its CPU. The noise is drawn in the loop at first, and then in `loss_fn`."""
    if worker.process_rank == 0:
        worker.device = worker._mesh.device = CPU
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.5))

    def loss_fn(clean):
        noise = torch.randn_like(clean)
        return F.mse_loss(model(clean + noise), noise)

    for step in range(20):
        torch.rand(3)
        clean = torch.zeros(16, 4, device=worker.device)
        loss_fn(clean).backward() if step < 3 else worker.backward(loss_fn, clean)
        optimizer.step()
        optimizer.zero_grad()


def test_a_cpu_and_an_accelerator_learn_from_noise(tmp_path, monkeypatch):
    for name, value in fake_device.environment(devices=2).items():
        monkeypatch.setenv(name, value)
    settings = {"machines": 2, "pipeline": 2, "micro_batches": 1, "threads": 1}
    weights = paceline.launch(denoise, runs=tmp_path, progress=False, **settings).weights()
    torch.testing.assert_close(weights["1.weight"] @ weights["0.weight"], torch.eye(4), atol=0.25, rtol=0)
