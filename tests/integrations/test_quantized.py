"""The layers of bitsandbytes keep tensors outside their parameters, and change these as they run."""

import gc

import bitsandbytes as bnb
import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch import nn

from paceline import Job
from paceline.machines.model import MachinesModel
from paceline.model import scratch
from paceline.run.launcher.threads import launch_threads
from tests.integrations import recipes
from tests.support.ranks import run_ranks
from tests.support.ways import run_way

WIDTH = 320  # A snapshot of the model copies smaller tensors, which would count as weights in memory.
INPUTS = torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(0))
LAYERS = {
    "nf4": lambda: bnb.nn.LinearNF4(WIDTH, WIDTH, compute_dtype=torch.bfloat16),
    "int8": lambda: bnb.nn.Linear8bitLt(WIDTH, WIDTH, has_fp16_weights=False),
}


class Block(nn.Module):
    """Its quantized layer has a float32 bias, and casts it."""

    def __init__(self, kind, spread):
        super().__init__()
        layer, self.scale = LAYERS[kind](), nn.Parameter(torch.ones(WIDTH))
        layer.weight.data *= spread
        self.base = layer.to("cpu").requires_grad_(False)

    def forward(self, x):
        return x + self.base((self.scale * x).bfloat16())


def build(kind, spread=1):
    torch.manual_seed(0)
    return nn.Sequential(Block(kind, spread), Block(kind, spread))


def gradients(model, finish=lambda: None):
    model.train()(INPUTS).square().sum().backward()
    finish()
    return [block.scale.grad.clone() for block in model]


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, atol=0.05, rtol=0.02)


@pytest.mark.parametrize("parallel", [{"pipeline": 2}, {"shares": [1, 1]}, {"turns": [1, 1]}], ids=str)
@pytest.mark.parametrize("kind", LAYERS)
def test_a_machine_with_other_weights_gets_the_scales_of_the_leader(kind, parallel):
    expected, job = gradients(build(kind)), Job(machines=2, parallel=parallel)

    def rank(mesh):
        model, mesh.parallel = build(kind, spread=1 + 2 * mesh.rank), job.parallel
        split = MachinesModel(model, [torch.optim.SGD(model.parameters())], mesh, job)
        assert_close(gradients(model, split.finish_gradients), expected)

    run_ranks({"pipeline": 2}, rank, links=True)


@pytest.mark.parametrize("way", ["pipeline", "chosen pipeline", "pipeline on one host"])
@pytest.mark.parametrize("kind", LAYERS)
def test_a_stage_frees_the_quantized_weights_of_the_other(kind, way):
    expected, size = gradients(build(kind)), build(kind)[0].base.weight.nbytes

    def in_memory():
        gc.collect()
        tensors = [
            each for each in gc.get_objects() if type(each) in (torch.Tensor, bnb.nn.Params4bit, bnb.nn.Int8Params)
        ]
        storages = {each.untyped_storage() for each in tensors if each.dtype in (torch.uint8, torch.int8)}
        return sum(each.nbytes() == size and each.filename is None for each in storages)

    def rank(split):
        gc.freeze()  # This hides the objects of earlier tests.
        scratch.MIN_FILE_BYTES, model = size, build(kind)
        assert in_memory() == 2
        assert_close(gradients(model, split(model).finish_gradients), expected)
        assert in_memory() == 1

    run_way(way, rank)


@pytest.mark.parametrize("has_evaluated", [False, True])
def test_evaluation_does_not_repack_the_weights_of_one_stage(has_evaluated):
    """bitsandbytes repacks them only where it has a kernel for that layout, so the test turns its flag on."""
    reference = build("nf4")
    expected = gradients(reference), reference.eval()(INPUTS).detach()

    def rank(split):
        model = build("nf4")
        for layer in (block.base for block in model):
            layer.support_avx512bf16_for_cpu = True
            if has_evaluated:
                layer.weight.data, _ = bnb.functional._convert_weight_packed_for_cpu(
                    layer.weight.data, layer.quant_state
                )
        finish = split(model).finish_gradients
        with torch.no_grad():
            output = model.eval()(INPUTS).clone()
        assert_close((gradients(model, finish), output), expected)
        assert model.state_dict()["1.base.weight"].equal(reference[1].base.weight)

    run_way("pipeline", rank)


@pytest.mark.parametrize("kind", LAYERS)
def test_a_worker_that_is_not_split_trains_with_a_bias_that_its_layer_casts(kind, tmp_path):
    def train(worker=None):
        model = build(kind)
        optimizer = torch.optim.SGD([block.scale for block in model], 0.01)
        if worker:
            model, optimizer = worker.prepare(model, optimizer)
        for _ in range(2):
            gradients(model, optimizer.step)
            optimizer.zero_grad()
        return model

    weights = launch_threads(train, workers=1, runs=str(tmp_path)).weights()
    torch.testing.assert_close(weights["0.scale"], train()[0].scale.detach())


@pytest.mark.parametrize(
    ("quantization", "use_dora", "way"),
    [("double", False, "pipeline"), ("int8", False, "pipeline"), ("nf4", True, "turns")],
)
def test_an_adapter_merges_into_quantized_weights(quantization, use_dora, way, tmp_path):
    recipes.save_base(tmp_path)
    ids = torch.arange(12).view(2, 6)

    def merged(split=lambda model: None):
        base = recipes.load_base(tmp_path, recipes.Recipe(quantization=quantization))
        torch.manual_seed(0)
        split(model := get_peft_model(base, LoraConfig(r=2, init_lora_weights=False, use_dora=use_dora)))
        before = model.train()(input_ids=ids, labels=ids).loss
        before.backward()
        model = model.merge_and_unload()
        with torch.no_grad():
            after = model(input_ids=ids, labels=ids).loss
        return before.item(), after.item(), {name: each.clone() for name, each in model.state_dict().items()}

    expected = merged()
    run_way(way, lambda split: torch.testing.assert_close(merged(split), expected, atol=1e-5, rtol=1e-5))
