"""Every kind and pair of splits trains like one process, and saves and loads the whole model."""

import copy
import itertools
import os
from pathlib import Path

import pytest
import torch
from torch import nn

import paceline
from paceline.errors import ModelError
from paceline.job import Job
from paceline.model.passes.blocks import find_block_lists
from paceline.split import state_dicts
from paceline.split.region import Region
from paceline.split.split_model import SplitModel
from tests.split.split_cases import Tied, Trial, batch, mean_loss
from tests.support.ranks import run_ranks

TENSOR = {"tensor": 2, "tensor_plan": {"up_proj": "colwise", "down_proj": "rowwise"}}
PIPELINE = {"pipeline": 2, "micro_batches": 3}
SPLITS = {
    "fsdp": {"fsdp": 3},
    "tensor": TENSOR,
    "pipeline": PIPELINE,
    "fsdp-tensor": {"fsdp": 2} | TENSOR,
    "fsdp-pipeline": {"fsdp": 2} | PIPELINE,
    "pipeline-tensor": PIPELINE | TENSOR,
}


@pytest.mark.parametrize("split", SPLITS)
def test_trains_saves_and_loads_like_one_process(split, tmp_path):
    def rank(mesh):
        trial = Trial(mesh)
        model, initial = trial.model, copy.deepcopy(trial.whole.state_dict())
        trial.train(15)
        trial.train(3, one_f_one_b="pipeline" in split)

        state_dicts.MIN_FILE_BYTES = 400
        torch.save(model.state_dict(), tmp_path / str(mesh.rank))
        saved = torch.load(tmp_path / str(mesh.rank))
        torch.testing.assert_close(saved, trial.whole.state_dict(), atol=1e-10, rtol=0)
        assert saved["head.weight"].data_ptr() == saved["embed.weight"].data_ptr()
        torch.testing.assert_close(model.blocks[2].state_dict(), trial.whole.blocks[2].state_dict())

        for each in (model, trial.whole):
            each.load_state_dict(initial)
        trial.train(1)
        with pytest.raises(RuntimeError, match=r"size mismatch for head\.bias"):
            model.load_state_dict({"head.bias": torch.zeros(3)}, strict=False)
        with pytest.raises(ModelError, match="assign"):
            model.load_state_dict(initial, assign=True)
        with pytest.raises(ModelError, match="cannot be copied"):
            copy.deepcopy(model)

        for shard, whole in zip(trial.split.shards, trial.whole.parameters(), strict=True):
            start, stop = shard.numel // 5, shard.numel - shard.numel // 7
            values = whole.detach().view(-1)[start:stop].add_(0.1)
            shard.scatter(shard.value, start, stop, values if mesh.rank == 1 else None, source=1)
        trial.train(1)
        Trial(mesh, warm=True, recompute=True).train(1)
        return sum(shard.value.numel() for shard in trial.split.shards if shard.is_held)

    assert max(run_ranks(SPLITS[split], rank, timeout_s=240)) < sum(p.numel() for p in Tied().parameters())


@pytest.mark.parametrize("split", ["fsdp-tensor", "fsdp-pipeline"])
def test_half_precision_weights_get_float32_masters(split):
    def rank(mesh):
        torch.manual_seed(0)
        model = Tied().bfloat16()
        whole = copy.deepcopy(model).float()
        parts = SplitModel(model, [torch.optim.SGD(model.parameters())], mesh, Job(precision="bf16"), lambda: 1)
        for each in (model, whole):
            mean_loss(each, batch(0)).backward()
        parts.finish_gradients()
        assert {shard.gradient.dtype for shard in parts.shards if shard.is_held} == {torch.float32}
        torch.testing.assert_close(model.state_dict(), whole.state_dict(), atol=0, rtol=0)
        assert parts.gradient_norm() == pytest.approx(nn.utils.clip_grad_norm_(whole.parameters(), 1).item(), rel=0.05)

    run_ranks(SPLITS[split], rank)


def is_file_backed(tensor):
    for line in Path("/proc/self/maps").read_text().splitlines():
        start, stop = (int(word, 16) for word in line.split()[0].split("-"))
        if start <= tensor.data_ptr() < stop:
            return "paceline-" in line
    return False


@pytest.mark.parametrize("same_host", [True, False])
def test_whole_tensors_live_in_files(same_host):
    def build():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(1100, 1000), nn.Linear(1000, 300))

    def rank(mesh):
        with paceline.file_backed_parameters():
            model = build()
        assert is_file_backed(model[0].weight)
        split = SplitModel(model, [torch.optim.SGD(model.parameters())], mesh, Job(), lambda: 1)
        assert not is_file_backed(split.shards[0].value)
        if mesh.rank and not same_host:
            visible = itertools.cycle([False, True])  # the leader's file, and then its own
            os.access = lambda *_: next(visible)
        state = model.state_dict()
        assert is_file_backed(state["0.weight"])
        torch.testing.assert_close(state, build().state_dict(), atol=0, rtol=0)

    run_ranks({"fsdp": 2}, rank)


@pytest.mark.parametrize("dim", range(3))
@pytest.mark.parametrize("index", range(3))
def test_regions_map_every_flat_range(dim, index):
    whole = torch.arange(27).view(3, 3, 3)
    region = Region.whole(whole.shape).select(dim, [(0, 1), (2, 3)]).chunk(0, index, 3)
    local = region.take(whole).flatten().tolist()
    for start, stop in itertools.combinations(range(28), 2):
        expected = [value for value in local if start <= value < stop]
        assert local[region.local_range(start, stop)] == expected
        assert whole.flatten()[start:stop][region.positions(start, stop)].tolist() == expected


def block_names(model, names=()):
    return [list(blocks) for blocks in find_block_lists(model, names)]


def test_blocks_are_found_or_named():
    names = ["blocks.0", "blocks.1", "blocks.2"]
    assert [block_names(Tied(), given) for given in ((), "blocks", ["blocks.*"])] == [[names]] * 3
    assert block_names(nn.Sequential(Tied(), nn.Linear(2, 2))) == [[f"0.{name}" for name in names]]
    assert len(find_block_lists(nn.ModuleList([Tied(), Tied()]))) == 2
    assert not find_block_lists(nn.Linear(2, 2))
    with pytest.raises(ModelError, match="did you mean 'blocks'"):
        find_block_lists(Tied(), "block")
    with pytest.raises(ModelError, match="inside block"):
        find_block_lists(Tied(), ["blocks", "blocks.0.norm"])
