"""Detecting, deduplicating and merging the edits that scripts make between steps."""

import pytest
import torch
from torch import nn

from paceline.errors import FrameError, OptimizerError
from paceline.model.describe import describe
from paceline.model.dirty_tracking import DirtyTracker
from paceline.model.layout import lay_out
from paceline.model.serialization.optimizer_state import State, pack, unpack
from paceline.model.shard.copy_on_write import ShardMemory
from paceline.model.shard.optimizer_unit import OptimizerUnit
from paceline.model.shard.store import ShardStore
from paceline.model.tensor_bytes import as_bytes
from paceline.protocol.backends.model_edits import HISTORY_SIZE, EditTracker
from paceline.train.patches import table


def test_one_statement_on_all_workers_is_one_change() -> None:
    changes = EditTracker()
    for worker in range(3):
        changes.joined(worker, late=False)
    assert [changes.accept(worker) for worker in (1, 0, 2)] == [True, False, False]
    assert changes.accept(0), "a second statement before the next step is another change"
    assert not changes.accept(1)
    changes.stepped(0, 0)
    assert changes.accept(0), "and so is one after it"
    assert not changes.accept(2), "which worker 2 has made before its step"


def test_a_late_joiner_does_not_reload_initial_weights() -> None:
    changes = EditTracker()
    changes.joined(0, late=False)
    for step in range(5):
        changes.stepped(0, step)
    changes.joined(1, late=True)
    assert not changes.accept(1)
    changes.stepped(1, 0)
    assert changes.accept(1), "from its first step on it counts"
    assert changes.pop_stale(0)
    assert not changes.pop_stale(0)
    changes.left(1)
    assert not changes.pop_stale(1)


def test_old_changes_are_forgotten() -> None:
    changes = EditTracker()
    changes.joined(0, late=False)
    for step in range(3 * HISTORY_SIZE):
        assert changes.accept(0)
        changes.stepped(0, step)
    assert max(len(changes._by_common_step), len(changes._by_local_step)) <= HISTORY_SIZE


def test_repeated_edits_are_matched_by_local_step() -> None:
    """Of two workers, one has a batch less in the first epoch; both change something before their tenth step."""
    changes = EditTracker()
    for worker in (0, 1):
        changes.joined(worker, late=False)
    for step in range(7):
        for worker in (0, 1) if step < 6 else (0,):
            changes.stepped(worker, step)
    changes.end_epoch()
    for step in (7, 8, 9):
        changes.stepped(0, step)
        changes.stepped(1, step - 1)
    assert changes.accept(0)
    changes.stepped(0, 10)
    assert not changes.saw_late_edit
    changes.stepped(1, 9)
    assert not changes.accept(1)
    assert changes.saw_late_edit
    changes.left(0)
    changes.stepped(1, 10)
    assert changes.accept(1)


def test_a_change_adds_to_what_others_did_and_is_exact_where_they_did_nothing() -> None:
    model = nn.Linear(4, 1, bias=False)
    spec = describe(model, [torch.optim.SGD(model.parameters(), lr=0.1)])
    layout = lay_out(spec, 1, 1000)
    store = ShardStore(spec, layout, 0)
    (chunk,) = layout.chunks
    read, now = torch.tensor([1.0, 1.0, 1.0, 1.0]), torch.tensor([1.0, 3.0, 3.0, 1.0])
    new = torch.tensor([0.1, 0.5, 1.0, float("nan")])
    store.set_values(chunk, as_bytes(now))
    assert store.edits.stage(0, chunk, bytes(as_bytes(new)) + bytes(as_bytes(read)), read=True)
    store.edits.adopt(0, use=True)
    assert torch.frombuffer(bytearray(store.values(chunk)), dtype=torch.float32)[:3].tolist() == pytest.approx(
        [0.1, 2.5, 3]
    )
    assert not store.edits.stage(0, chunk, store.values(chunk), read=False), "the same values are no change"
    store.edits.stage(0, chunk, as_bytes(read), read=False)
    store.edits.adopt(0, use=False)
    store.edits.adopt(0, use=True)
    assert float(store.memory.flats[0][1]) == 2.5, "what was dropped is gone"


def test_an_optimizers_state_is_read_and_set_by_slice() -> None:
    """Also where one slice has none, as its parameter was never used."""
    model = nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    spec = describe(model, [optimizer])
    (chunk,) = lay_out(spec, 1, 1000).chunks

    def unit() -> OptimizerUnit:
        return OptimizerUnit(spec, [chunk], ShardMemory([chunk]))

    states: dict[int, State] = {
        i: {"step": torch.tensor(2.0), "exp_avg": torch.full((part.numel,), i + 1.0)}
        for i, part in enumerate(chunk.slices)
    }
    for missing in (None, 1):
        given = {i: state for i, state in states.items() if i != missing}
        ours = unit()
        entries, payload = pack(given)
        ours.set_state(chunk, unpack(entries, b"".join(payload)))
        found = ours.state(chunk)
        assert found.keys() == given.keys()
        for i, state in given.items():
            for key, value in state.items():
                assert torch.equal(found[i][key], value)
    with pytest.raises(FrameError, match="elements"):
        unit().set_state(chunk, {0: {"exp_avg": torch.ones(1)}})
    with pytest.raises(OptimizerError, match="is a dict"):
        pack({0: {"history": {}}})


@table.applied()
def test_every_way_to_write_a_parameter_leaves_a_trace() -> None:
    model = nn.Linear(2, 2)
    weight = model.weight
    traces = DirtyTracker([weight], [])

    def assign() -> None:
        weight.data = torch.ones(2, 2)

    def augment() -> None:
        weight.data += 1

    kept = weight.data
    ways = [
        augment, lambda: weight.data.clamp_(0, 0.1), lambda: weight.data[0].fill_(3), lambda: kept[0].mul_(2),
        assign, lambda: weight.detach().add_(1), lambda: model.load_state_dict(nn.Linear(2, 2).state_dict()),
        lambda: nn.init.ones_(weight), lambda: torch._foreach_mul_([weight.data], 2.0),
    ]  # fmt: skip
    for way in ways:
        assert not traces.is_dirty(0)
        way()
        assert traces.is_dirty(0)
        traces.mark_clean(0)
    model(torch.ones(1, 2)).sum().backward()
    weight.data.clone()
    assert not traces.is_dirty(0)


@table.applied()
def test_writes_without_a_trace_are_found() -> None:
    for hidden in ("numpy", "older"):
        weight = nn.Linear(2, 2).weight
        older = weight.data
        traces = DirtyTracker([weight], [])
        traces.sample()
        assert traces.untracked_write() is None
        if hidden == "numpy":
            weight.detach()[1].numpy()[0] = 4
        else:
            older[1, 1] = 5
        assert not traces.is_dirty(0)
        assert traces.untracked_write() is weight


@table.applied()
def test_a_parameter_is_dirty_once_its_numpy_view_has_changed() -> None:
    weight = nn.Linear(2, 2).weight
    traces = DirtyTracker([weight], [])
    view = weight.detach().numpy()
    assert not traces.is_dirty(0)
    view[0, 0] = 4
    assert traces.is_dirty(0)
    traces.mark_clean(0)
    assert not traces.is_dirty(0)
