"""Machines that draw or round differently train as one process does, or are told why they cannot."""

import copy
import functools

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import paceline
from paceline.config.parallel import Parallel
from paceline.errors import DataError, ModelError
from paceline.machines.divided.division import find_division
from paceline.machines.divided.passes import _join
from paceline.model.passes.micro_batches import Workload
from paceline.split.link_mesh import LinkMesh
from paceline.split.loop import same_inputs
from paceline.split.sharing import input_differences, randomness
from paceline.split.sharing.common_draws import drawing_alike
from paceline.split.sharing.input_differences import SEED_FIX, Inputs, Summary
from tests.support.pipelines import split
from tests.support.ranks import run_ranks

CPU = torch.device("cpu")
on_machines = functools.partial(run_ranks, {"pipeline": 2}, links=True)

# Random numbers -------------------------------------------------------------------------------------------------------

libraries = []


def use_other_kernels(*names, from_size=0):
    """Give this process the same distributions in reverse order, as another device's generator would."""
    libraries.append(library := torch.library.Library("aten", "IMPL"))
    for name in names:
        original = torch.library.get_kernel(f"aten::{name}", "CPU")

        def reverse(keys, *args, original=original, **kwargs):
            drawn = original.call_boxed(keys, *args, **kwargs)
            return drawn.copy_(drawn.flatten().flip(0).view(drawn.shape)) if drawn.numel() >= from_size else drawn

        library.impl(name, reverse, "CPU", with_keyset=True)


KERNELS = "normal_", "uniform_", "bernoulli_.float", "exponential_", "random_.from", "randperm.generator_out"
N = 20_000
DRAWS = {  # with their means and standard deviations
    "randn": (lambda: torch.randn(N), 0, 1),
    "normal": (lambda: torch.normal(torch.full((N,), 3.0), 2.0), 3, 2),
    "generator": (lambda: torch.randn(N, generator=torch.Generator().manual_seed(1)), 0, 1),
    "uniform": (lambda: torch.empty(N, dtype=torch.bfloat16).uniform_(2, 4), 3, 0.577),
    "rand_like": (lambda: torch.rand_like(torch.ones(2, N).T), 0.5, 0.289),
    "dropout": (lambda: F.dropout(torch.ones(N), 0.2), 1, 0.5),
    "bernoulli": (lambda: torch.bernoulli(torch.full((N,), 0.1)), 0.1, 0.3),
    "randint": (lambda: torch.randint(5, 7, (N,)), 5.5, 0.5),
    "randperm": (lambda: torch.randperm(N) / N, 0.5, 0.289),
    "exponential": (lambda: torch.empty(N).exponential_(2), 0.5, 0.5),
    "multinomial": (lambda: torch.multinomial(torch.tensor([1.0, 4.0]).expand(N, 2), 1), 0.8, 0.4),
}


def draw_all():
    torch.manual_seed(0)
    return {name: draw() for name, (draw, _, _) in DRAWS.items()}


def test_unlike_generators_draw_the_same_numbers_from_the_right_distributions():
    def run(mesh):
        use_other_kernels(*KERNELS[: len(KERNELS) * mesh.rank])
        native = draw_all()
        with drawing_alike(mesh) as cause:
            common, sent = draw_all(), mesh.links.sent_bytes
            assert not torch.randn(9).equal(torch.randn(9))
            assert mesh.links.sent_bytes == sent
            randomness.seed_own_stream(0, CPU)
            assert torch.randn(N).equal(native["randn"])
        torch.testing.assert_close(draw_all(), native, rtol=0, atol=0)
        return cause, native, common

    (cause, native, common), (_, other_native, other_common) = on_machines(run)
    assert "ranks 0 (cpu) and 1 (cpu) draw different" in cause
    assert not native["randn"].equal(other_native["randn"])
    torch.testing.assert_close(common, other_common, rtol=0, atol=0)
    for name, (_, mean, deviation) in DRAWS.items():
        assert (common[name].dtype, common[name].shape) == (native[name].dtype, native[name].shape), name
        values = common[name].double()
        assert (values.mean(), values.std()) == pytest.approx((mean, deviation), abs=0.05 * deviation), name


def test_equal_machines_keep_their_generators_and_send_little():
    def run(mesh):
        native, state = draw_all(), torch.get_rng_state()
        with drawing_alike(mesh) as cause:
            assert torch.get_rng_state().equal(state)
            torch.testing.assert_close(draw_all(), native, rtol=0, atol=0)
            randomness.seed_own_stream(5, CPU)
            assert (cause, torch.initial_seed()) == ("", 5)
        assert mesh.links.sent_bytes < 4096

    on_machines(run)


def test_only_the_distribution_that_differs_is_replaced_even_if_only_large_draws_show_it():
    def run(mesh):
        use_other_kernels(*["normal_"] * mesh.rank, from_size=100_000)
        native = draw_all()
        with drawing_alike(mesh):
            torch.manual_seed(0)
            assert DRAWS["randperm"][0]().equal(torch.randperm(N, generator=torch.Generator().manual_seed(0)) / N)
            assert not draw_all()["randn"].equal(native["randn"])
            return torch.randn(100_000)

    assert torch.equal(*on_machines(run))


class Denoiser(nn.Module):
    """With `draws`, its outer code draws the noise, and returns the loss."""

    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList(nn.Linear(4, 4) for _ in range(2))

    def forward(self, x, draws=False):
        noise = torch.randn_like(x) if draws else None
        x = x + noise if draws else x
        for block in self.blocks:
            x = block(x)
        return F.mse_loss(x, noise) if draws else x


def noise_in_loss_fn(model, x):
    noise = torch.randn_like(x)
    return F.mse_loss(model(x + noise), noise)


@pytest.mark.parametrize("loss_of", [noise_in_loss_fn, lambda model, x: model(x, True)], ids=["loss_fn", "outer code"])
def test_all_stages_of_a_pipeline_see_one_noise(loss_of):
    """The model starts as the identity, so the loss is 0 only if the target is the noise that the first stage added."""

    def run(mesh):
        use_other_kernels(*["normal_"] * mesh.rank)
        model = Denoiser()
        for block in model.blocks:
            nn.init.eye_(block.weight), nn.init.zeros_(block.bias)
        pipeline = split(model, mesh, cuts=(1,))
        run_pass = functools.partial(pipeline.shared.backward, functools.partial(loss_of, model), torch.zeros(6, 4))
        with drawing_alike(mesh):
            common = float(run_pass())
        return common, float(run_pass())

    for common, native in on_machines(run):
        assert common == 0 < native


def test_a_checkpoint_repeats_the_draws_of_its_stream():
    def run(mesh):
        use_other_kernels(*["bernoulli_.float"] * mesh.rank)
        with drawing_alike(mesh):
            x, y = torch.ones(2, 100).requires_grad_().unbind()
            outside = checkpoint(lambda each: F.dropout(each).square(), x, use_reentrant=False)
            with randomness.unit_stream(CPU):
                inside = checkpoint(lambda each: F.dropout(each).square(), y, use_reentrant=False)
            gradients = torch.autograd.grad(outside.sum() + inside.sum(), (x, y))
        torch.testing.assert_close(gradients, (2 * outside, 2 * inside))

    on_machines(run)


def test_a_whole_pass_leaves_the_generators_in_step():
    def run(mesh):
        torch.manual_seed(0)
        with randomness.marking_own_streams(), randomness.kept_in_step(CPU):
            torch.rand(1 + mesh.rank)
        return torch.rand(3)

    assert torch.equal(*on_machines(run))


def denoise(worker):
    """The noise of the loop is the input, which the model must learn to return. Machine 1 also rounds differently."""
    use_other_kernels(*["normal_"] * worker.process_rank)
    torch.manual_seed(0)
    model = Denoiser()
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.5))
    for _ in range(60):
        noise = torch.randn(16, 4)
        F.mse_loss(model(noise * (1 + 2e-7 * worker.process_rank)), noise).backward()
        norm = nn.utils.get_total_norm([each.grad for each in model.parameters()])
        nn.utils.clip_grads_with_norm_(model.parameters(), 1.0, norm * (1 + 1e-5 * worker.process_rank))
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("way", [{"pipeline": 2}, {"shares": (1, 1)}, {}], ids=["pipeline", "divided", "automatic"])
def test_unlike_machines_learn_from_the_noise_of_the_loop(tmp_path, way):
    model, noise = Denoiser(), torch.randn(100, 4)
    run = paceline.launch(denoise, machines=2, threads=1, progress=False, runs=tmp_path, **way)
    model.load_state_dict(run.weights())
    assert F.mse_loss(model(noise), noise) < 1e-3


# Inputs ---------------------------------------------------------------------------------------------------------------

X = torch.randn(32, 50, generator=torch.Generator().manual_seed(0))
MASK = torch.zeros(32, 50).masked_fill(X > 1, -torch.inf)


def with_element(tensor, value):
    changed = tensor.clone()
    changed[7, 7] = value
    return changed


def compare(one, other, hardware="", is_accelerator=False, draws=""):
    ours, theirs = Inputs("A", False, [Summary.of(one)]), Inputs(hardware or "A", is_accelerator, [Summary.of(other)])
    return input_differences.find_difference(ours, theirs, draws)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (X / 255, X * (1 / 255)),
        (X, X.nextafter(X + 1)),
        (X.bfloat16(), (X * 1.0001).bfloat16()),
        (X + MASK, X.nextafter(X + 1) + MASK),
        (with_element(X, 0), with_element(X, 1e-7)),
        (X.cfloat(), X.nextafter(X + 1).cfloat()),
    ],
)
def test_rounding_is_no_difference(one, other):
    assert not one.equal(other)
    assert compare(one, other) is None
    assert compare(one, other, "B") is None


@pytest.mark.parametrize("hardware", ["", "B"])
@pytest.mark.parametrize(
    "other", [X.roll(1, 0), -X, X * 1.01, X + 0.01, with_element(X, 3), with_element(X, torch.nan), X[1:], X.double()]
)
def test_real_differences_are_found(other, hardware):
    assert SEED_FIX in compare(X, other, hardware).fix


def test_the_cause_of_a_difference_is_named():
    assert compare(X, X * 1.002, "GPU", is_accelerator=True) is None
    for arguments, fix in [
        ((X, X * 1.0002), SEED_FIX),
        ((X, -X, "GPU", True), SEED_FIX),
        ((X.long(), with_element(X.long(), 9), "GPU"), "their hardware differs (A, and GPU). If rounding"),
        ((X, -X, "GPU", True, "they draw other numbers"), "they draw other numbers, so draw them after prepare()"),
    ]:
        assert compare(*arguments).fix.startswith(fix)


def test_inputs_are_summarized_only_if_their_hashes_differ_and_as_the_model_got_them():
    def run(mesh):
        calls = same_inputs.ModelCalls(mesh)

        def step(x):
            calls.before(None, (x := x.clone(),), {})
            x.zero_()
            hashes, sent = mesh.all_gather("step", calls.inputs), mesh.links.sent_bytes
            calls.on_step(hashes, 0, None)
            return mesh.links.sent_bytes - sent

        assert step(X) == 0 < step(X * (1 + 2e-7 * mesh.rank)) < X.nbytes
        with pytest.raises(DataError, match=r"float32 \[32, 50\] differs by about"):
            step(X + mesh.rank)

    on_machines(run)


def test_a_batch_that_is_sent_because_of_rounding_says_so():
    def run(mesh):
        same_inputs.notice = (said := []).append
        same_inputs._explained.clear()
        assert same_inputs.align_batch(mesh, [X * (1 + 2e-7 * mesh.rank)])[0].equal(X)
        return said

    first, (second,) = on_machines(run)
    assert not first
    assert "rounded differently" in second


def test_an_output_without_rows_may_be_rounded_differently():
    assert _join("same", [with_element(X, 0), with_element(X, 1e-7)]).equal(with_element(X, 0))
    with pytest.raises(ModelError):
        _join("same", [X, X * 1.01])


# Half precision -------------------------------------------------------------------------------------------------------

IDS = torch.arange(4 * 12).view(4, 12) % 20
LABELS = torch.where(torch.arange(12) < torch.tensor([[3], [12], [8], [11]]), IDS.flip(1), -100)


def tagger():
    """All tokens start with nearly the same loss, so the losses alone do not show how they were weighted."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(20, 8), nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 20, bias=False))
    nn.init.normal_(model[-1].weight, std=0.01)
    return model.bfloat16()


def token_loss(model, batch):
    return F.cross_entropy(model(batch[0]).flatten(0, 1).float(), batch[1].flatten())


def count_tokens(batch):
    return (batch[1] != -100).sum()


def divide(loss_of, weight):
    model = tagger()
    work = Workload(functools.partial(loss_of, model), (IDS, LABELS), is_loss=True, weight=weight)
    return find_division(model, work, LinkMesh(Parallel(), 0, None, CPU))


def test_a_divided_batch_in_bfloat16_needs_the_weights_that_its_mean_counts():
    with pytest.raises(ModelError, match="mean over 3 and 20 elements in parts of the batch whose weights are 1 and 2"):
        divide(token_loss, None)
    with pytest.raises(ModelError, match="mean over"):
        divide(lambda model, batch: model(batch[0]).float().exp().mean(), count_tokens)
    assert divide(token_loss, count_tokens).batched == [0, 1]
    assert divide(lambda model, batch: token_loss(model, batch) + model[0].weight.square().mean(), count_tokens)


@pytest.mark.parametrize("links", [True, False])
def test_a_pipeline_in_bfloat16_needs_them_too(links):
    def run(mesh):
        whole = copy.deepcopy(model := tagger())
        backward = functools.partial(
            split(model, mesh).shared.backward, functools.partial(token_loss, model), (IDS, LABELS)
        )
        with pytest.raises(ModelError, match="takes a mean over"):
            backward()
        torch.testing.assert_close(backward(count_tokens), token_loss(whole, (IDS, LABELS)), rtol=1e-3, atol=0)

    run_ranks({"pipeline": 2}, run, links=links)
