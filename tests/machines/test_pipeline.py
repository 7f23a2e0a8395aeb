"""What a pipeline does only between machines: it hides the link, keeps outputs where they are, and minds memory."""

import copy
import functools
import pickle
import random
import time

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from paceline.config.parallel import Parallel
from paceline.errors import ModelError
from paceline.split.pipeline import Pipeline
from paceline.split.pipeline.weight_gradients import WeightGradients
from paceline.split.sharing import deliveries
from paceline.split.sharing.memory import MemoryPlan
from paceline.split.sharing.messages import BLOCK, quantize
from paceline.split.sharing.shared_model import SharedModel
from tests.machines import script
from tests.split.pipeline.models import WIDTH, Block, Net, square, vectors
from tests.support import ranks
from tests.support.pipelines import assert_trains_alike, split

run_machines = functools.partial(ranks.run_ranks, {"pipeline": 2}, links=True)


def language_model():
    torch.manual_seed(0)
    return script.Model().double(), torch.randint(1, script.VOCABULARY, (16, 32))


def gradients(model):
    return {name: each.grad for name, each in model.named_parameters() if each.grad is not None}


@pytest.mark.parametrize("explicit", [False, True])
def test_timing_does_not_change_a_bit(explicit):
    def compute(mesh):
        found = []
        for delay_s in (0, 0.002, 0.02):
            mesh.links.delay = lambda delay_s=delay_s: time.sleep(random.uniform(0, delay_s))
            model, ids = language_model()
            pipeline = split(model, mesh, micro_batches=8)
            if explicit:
                pipeline.shared.backward(lambda micro, model=model: model(micro).loss, ids)
            else:
                model(ids).loss.backward()
            pipeline.shared.finish_gradients()
            found.append(gradients(model))
        for other in found[1:]:
            torch.testing.assert_close(other, found[0], atol=0, rtol=0)

    run_machines(compute)


def test_the_unchanged_loop_sends_no_logits_and_waits_for_one_control_message():
    def measure(mesh):
        model, ids = language_model()
        pipeline, sent = split(model, mesh), []
        for step in (
            lambda: model(ids).loss.backward(),
            lambda: pipeline.shared.backward(lambda x: model(x).loss, ids),
        ):
            step()
            before, waits = mesh.links.sent_bytes, mesh.waits
            step()
            sent.append(mesh.links.sent_bytes - before)
            assert mesh.waits - waits <= 1
        assert sent[0] < 1.05 * sent[1] < ids.numel() * script.VOCABULARY * 8 / 2

    run_machines(measure)


READS = {
    "accuracy": lambda logits: logits.argmax(-1),
    "slice": lambda logits: logits[:, -1],
    "cast": lambda logits: logits.float().softmax(-1),
    "numpy": lambda logits: torch.from_numpy(logits.detach().cpu().numpy()),
    "list": lambda logits: torch.tensor(logits.tolist()),
    "data": lambda logits: logits.data.clone(),
    "cat": lambda logits: torch.cat([logits, logits]),
    "in place": lambda logits: logits.detach().mul_(2),
    "pickle": lambda logits: pickle.loads(pickle.dumps(logits.detach())),
    "copy": lambda logits: copy.deepcopy(logits.detach()),
}


def test_a_script_that_reads_the_logits_is_right_and_is_told_once():
    def check(mesh):
        model, ids = language_model()
        reference, notices = copy.deepcopy(model), []
        deliveries.notice = notices.append
        split(model, mesh)
        assert model(ids).logits.shape == (*ids.shape, script.VOCABULARY)
        assert not notices
        for name, read in READS.items():
            for is_training in (True, False):
                with torch.set_grad_enabled(is_training):
                    torch.testing.assert_close(read(model(ids).logits), read(reference(ids).logits), msg=name)
        assert len(notices) == 1
        assert "(16, 32, 300), which sends 1.229 MB" in notices[0]

    run_machines(check)


def test_a_loss_of_both_the_models_loss_and_its_logits():
    def loss_of(model, ids):
        output = model(ids)
        return output.loss + output.logits.logsumexp(-1).square().mean() / 100

    model, ids = language_model()
    run_machines(lambda mesh: assert_trains_alike(mesh, model, loss_of, [ids, ids[:9]], tolerance=1e-10) and None)


class Doubled(nn.Linear):
    def forward(self, x):
        return F.linear(x, 2 * self.weight, self.bias)


class ReusedWeight(Block):
    def forward(self, x):
        return super().forward(x) + x @ self.linear.weight / 4


def custom_layer():
    block = Block()
    block.linear = Doubled(WIDTH, WIDTH)
    return block


def masked_gradient(model):
    for block in model.blocks:
        block.linear.weight.register_hook(torch.triu)


@pytest.mark.parametrize(
    ("block", "change", "is_deferred"),
    [(Block, None, True), (ReusedWeight, None, True), (custom_layer, None, False), (Block, masked_gradient, False)],
)
def test_weight_gradients_are_deferred_only_where_that_is_exact(block, change, is_deferred, monkeypatch):
    deferred, add_product = [], WeightGradients.add_product
    monkeypatch.setattr(WeightGradients, "add_product", lambda *args: [deferred.append(args[1]), add_product(*args)])

    def check(mesh):
        model, reference, x = Net(block=block), Net(block=block), vectors()[0]
        for each in (model, reference) if change else ():
            change(each)
        pipeline = split(model, mesh)
        for each in model, reference:
            square(each, x).backward()
        pipeline.shared.finish_gradients()
        own = gradients(model)
        torch.testing.assert_close(own, {name: gradients(reference)[name] for name in own}, atol=1e-12, rtol=0)
        assert sum("blocks" in name for name in own) == 4
        assert any(weight is each.linear.weight for weight in deferred for each in model.blocks) == is_deferred

    run_machines(check)


def test_a_tied_embedding_and_head_defer_their_gradients_too(monkeypatch):
    """They are units themselves, and are often a third of a small language model's work."""
    deferred = {}

    def spy(name):
        add = getattr(WeightGradients, name)
        monkeypatch.setattr(WeightGradients, name, lambda *args: [deferred.update({name: args[1]}), add(*args)])

    def check(mesh):
        ends = nn.Embedding(50, WIDTH), nn.Linear(WIDTH, 50, bias=False)
        ends[1].weight = weight = ends[0].weight
        model = nn.Sequential(ends[0], nn.Tanh(), nn.LayerNorm(WIDTH), ends[1])
        parallel = Parallel(pipeline=2, cuts=(2,), micro_batches=1)
        pipeline = Pipeline.as_only_way(SharedModel(model, list(model), mesh, parallel), parallel, None)
        model(torch.arange(8).view(2, 4)).sum().backward()
        pipeline.shared.finish_gradients()
        return sorted(name for name, each in deferred.items() if each is weight)

    spy("add_lookup"), spy("add_product")
    assert run_machines(check) == [["add_lookup", "add_product"], []]


def test_int8_scales_each_block_of_channels():
    values = torch.randn(4, 8 * BLOCK)
    values[:, 0] = 1e4
    steps, scales = quantize(values)
    assert ((steps * scales).view_as(values) - values)[:, BLOCK:].abs().max() < values[:, 1:].abs().max() / 250
    for exact in torch.arange(512), torch.ones(8), torch.full((512,), -torch.inf), torch.full((512,), -1e30):
        assert quantize(exact) is None


def test_int8_compresses_training_but_not_evaluation():
    def check(mesh):
        found = []
        for uses_int8 in (False, True):
            model, ids = language_model()
            split(model.float(), mesh, uses_int8=uses_int8)
            model(ids).loss.backward()
            before = mesh.links.sent_bytes
            model(ids).loss.backward()
            sent = mesh.links.sent_bytes - before
            with torch.no_grad():
                found.append((sent, torch.cat([each.flatten() for each in gradients(model).values()]), model(ids).loss))
        (exact_bytes, exact, exact_loss), (int8_bytes, rounded, int8_loss) = found
        assert int8_bytes < exact_bytes / 3
        assert 0 < (rounded - exact).norm() < 0.03 * exact.norm()
        assert int8_loss == exact_loss

    run_machines(check)


def wide_model():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(128, 128, bias=False) for _ in range(8)))


BLOCK_BYTES = 128 * 128 * 4 * 4
"""The weights, gradients and Adam state of one block of `wide_model`."""


def split_within(mesh, limits_in_blocks, rows=6, **settings):
    model, mesh.memory_bytes = wide_model(), int(limits_in_blocks[mesh.rank] * BLOCK_BYTES)
    pipeline = split(model, mesh, MemoryPlan(model, [torch.optim.Adam(model.parameters())], {}, mesh), **settings)
    pipeline.enable_balancing(lambda: None)
    model(torch.ones(rows, 128)).sum().backward()
    return pipeline.shared.placement.cuts


def test_a_small_machine_gets_few_blocks():
    assert run_machines(lambda mesh: [split_within(mesh, each) for each in ((2.5, 6.5), (7.5, 1.5))])[0] == [(2,), (7,)]


@pytest.mark.parametrize(
    ("limits", "settings", "message"),
    [
        ((3, 3), {}, r"lack 524.4 kB of memory for the weights, gradients and optimizer state.*add a machine"),
        ((2.5, 6.5), {"cuts": (4,)}, r"machine 0 needs 1.049 MB and has 655.4 kB.*leave `cuts` out"),
        ((4.5, 4.5), {"rows": 600}, r"and activations.*recompute = true"),
    ],
)
def test_missing_memory_is_named_with_what_would_help(limits, settings, message):
    with pytest.raises(ModelError, match=f"(?s){message}"):
        run_machines(lambda mesh: split_within(mesh, limits, **settings))
