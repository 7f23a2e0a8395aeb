"""The leader's access to the whole tensors of a split model."""

import copy

import pytest
import torch

from paceline import Job
from paceline.errors import ModelError, OptimizerError
from paceline.split.exchange.commands import Commands
from paceline.split.exchange.leader_copy import LeaderCopy
from paceline.split.exchange.rank_shards import RankShards
from paceline.split.exchange.state_view import StateView
from paceline.split.exchange.whole_model import WholeModel
from paceline.split.split_model import SplitModel
from tests.scripts import split_exchange as script
from tests.support.ranks import run_ranks


def test_state_and_edits_follow_blocks_that_move_between_stages():
    def run(mesh):
        model, optimizer, loader = script.build({})
        script.backward(model, *next(iter(loader)))
        optimizer.step()
        model.zero_grad()
        weights, states = copy.deepcopy((model.state_dict(), optimizer.state_dict()["state"]))
        split, commands = SplitModel(model, [optimizer], mesh, Job(), lambda: 1.0), Commands(mesh)
        whole = WholeModel(RankShards(split), commands)
        leader_copy = LeaderCopy(whole, commands)
        commands.lead(leader_copy.build)
        edited = {name: value + 1 for name, value in weights.items()}
        model.load_state_dict(edited)
        assert split.pipeline.restore_cuts((1,))

        def check():
            leader_copy.gather_edits()
            torch.testing.assert_close(dict(leader_copy.model.state_dict()), edited, rtol=0, atol=0)
            torch.testing.assert_close({index: whole.read_state(index) for index in states}, states, rtol=0, atol=0)
            assert leader_copy.model.get_parameter("blocks.3.up.weight").untyped_storage().filename

        commands.lead(check)
        assert whole.moves == 1
        assert [bool(whole.shards.state(index)) for index in states] == [shard.is_held for shard in split.shards]

    run_ranks({"pipeline": 2}, run)


def test_errors_reach_all_ranks_and_leave_them_in_step():
    def run(mesh):
        model, optimizer, _ = script.build({})
        split, commands = SplitModel(model, [optimizer], mesh, Job(), lambda: 1.0), Commands(mesh)

        def fail():
            if mesh.rank == 1:
                raise ModelError("on a follower")

        with pytest.raises(ModelError, match="on a follower"):
            commands.lead(commands.register("fail", fail))

        view, parameter = StateView(split, commands), split.shards[0].handle
        commands.lead(lambda: view.open(0, {0: {}}, on_all=True))
        optimizer.state[parameter]["exp_avg"] = torch.zeros_like(parameter)[:1]
        with pytest.raises(OptimizerError, match="is not a whole tensor"):
            commands.lead(view.close, None)
        return commands.lead(commands.register("rank", lambda: mesh.rank))

    assert run_ranks({"fsdp": 2}, run) == [[0, 1], [0, 1]]
