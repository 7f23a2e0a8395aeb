"""Checkpoints load with any shard count, and an interrupted save leaves a valid one."""

import os
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import safetensors.torch
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from paceline.client.run_files import RunFolder
from paceline.errors import SaveError
from paceline.model.describe import describe
from paceline.model.layout import ITEMSIZES, lay_out
from paceline.model.serialization import state_dicts, tensor_writer
from paceline.model.serialization.model_checkpoint import SavedModel
from paceline.model.serialization.state_dicts import EncodedState
from paceline.model.shard.store import ShardStore
from paceline.model.spec import ModelSpec
from paceline.model.tensor_bytes import as_bytes, dtype_name, dtype_of
from paceline.protocol import messages as m
from paceline.protocol.coordinator.checkpoints import CheckpointTracker
from paceline.protocol.dispatch import batch_dispatcher as books
from paceline.store.checkpoints import checkpoint_folder, integrity

EMPTY = ModelSpec((), (), ())

# Files ----------------------------------------------------------------------------------------------------------------


def test_streamed_files_are_valid_safetensors(tmp_path: Path) -> None:
    tensors = {name: torch.arange(3).to(dtype_of(name)) for name in ITEMSIZES if name != "complex128"}
    tensors |= {"empty": torch.empty(0, 2), "scalar": torch.tensor(2.5)}
    items = [tensor_writer.Item(k, dtype_name(t.dtype), tuple(t.shape), as_bytes(t)) for k, t in tensors.items()]
    nbytes, crc = tensor_writer.write(tmp_path / "a", items, {"of": "it"})
    found = safetensors.torch.load_file(tmp_path / "a")
    assert found.keys() == tensors.keys()
    for name, tensor in tensors.items():
        assert found[name].shape == tensor.shape
        assert bytes(as_bytes(found[name])) == bytes(as_bytes(tensor)), name
    assert (nbytes, crc) == integrity.checksum(tmp_path / "a")


def test_state_dicts_come_back_as_they_were(tmp_path: Path) -> None:
    tree = {
        "a": {"b": torch.ones(2)},
        "a.b": torch.zeros(3, dtype=torch.complex128),
        "milestones": Counter({3: 1}),
        "best": float("inf"),
        "betas": (0.9, 0.999),
        "numbers": np.random.default_rng(0).bit_generator.state,
        "array": np.arange(3),
        "=": "kept",
        1: {"x"},
    }
    EncodedState(tree, "it").write(tmp_path / "a")
    found = state_dicts.read(tmp_path / "a")
    assert torch.equal(found.pop("a")["b"], tree.pop("a")["b"])  # type: ignore[index, call-overload]
    assert torch.equal(found.pop("a.b"), tree.pop("a.b"))  # type: ignore[arg-type]
    assert np.array_equal(found.pop("array"), tree.pop("array"))  # type: ignore[arg-type]
    assert found == tree


def test_unserialisable_state_raises() -> None:
    with pytest.raises(SaveError, match=r"ema\.decay\.0 is a function"):
        EncodedState({"decay": [lambda step: step]}, "ema")


# Other numbers of shards ----------------------------------------------------------------------------------------------


def model(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(70, 90), nn.BatchNorm1d(90), nn.Linear(90, 3))


@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.SGD], ids=["adam", "plain"])
def test_a_checkpoint_loads_with_another_shard_count(tmp_path: Path, kind: Any) -> None:
    net = model(0)
    spec = describe(net, [kind(net.parameters(), lr=0.1)])
    values = {t.name: t.detach().reshape(-1) for t in []} | {
        name: tensor.detach().reshape(-1) for name, tensor in net.state_dict().items()
    }

    def stores(shards: int) -> list[ShardStore]:
        layout = lay_out(spec, shards, 8000)
        return [ShardStore(spec, layout, shard) for shard in range(shards)]

    def whole(held: list[ShardStore], version: int) -> dict[str, Any]:
        """All values and states, by name, after an update."""
        found: dict[str, Any] = {}
        for store in held:
            for chunk in store.chunks:
                if chunk.kind == "buffer":
                    continue
                gradient = torch.cat([torch.linspace(0, 1, s.stop)[s.start :] for s in chunk.slices])
                store.stage((0, 0, 0, version), chunk, None, as_bytes(gradient))
            for chunk in [chunk for chunk in store.chunks if chunk.kind == "buffer"]:
                store.stage((0, 0, 0, version), chunk, None, bytes(store.values(chunk)))
            for _ in store.update([((0, 0, 0, version), 1.0, 0.0)], version, spec.optimizers[0].groups):
                pass
            for chunk in store.chunks:
                for part in chunk.slices:
                    tensor = (spec.buffers if chunk.kind == "buffer" else spec.tensors)[part.tensor]
                    here = store.memory.flats[chunk.index][part.offset : part.offset + part.numel]
                    found.setdefault(tensor.name, {})[part.start] = here.clone()
        return {name: torch.cat([parts[start] for start in sorted(parts)]) for name, parts in found.items()}

    two, three = stores(2), stores(3)
    for store in two:
        for chunk in store.chunks:
            tensors = spec.buffers if chunk.kind == "buffer" else spec.tensors
            parts = [values[tensors[s.tensor].name][s.start : s.stop] for s in chunk.slices]
            store.set_values(chunk, bytes(as_bytes(torch.cat(parts))))
    whole(two, 1)
    paths = [tmp_path / str(shard) for shard in range(2)]
    savings = [store.save() for store in two]
    expected = whole(two, 2)  # what was saved does not change with it
    for saving, path in zip(savings, paths, strict=True):
        saving.write(path)
    for store in three:
        store.restore(SavedModel(paths), (1,))
    found = whole(three, 2)
    assert found.keys() == expected.keys()
    for name, value in expected.items():
        assert torch.equal(found[name], value), name


# The newest is whole --------------------------------------------------------------------------------------------------


class Killed(BaseException):
    """The process ends here."""


def write_checkpoint(run: Path, number: int, keep: int = 2, is_synced: bool = True) -> None:
    """As the processes of a run do it."""
    state = EncodedState({"number": number, "values": torch.full((1000,), number)}, "state")
    saved = checkpoint_folder.save(RunFolder(run), number, {checkpoint_folder.worker_state_file(0): state})
    machine = CheckpointTracker(every_updates=1, spec=EMPTY)
    machine.number, machine.is_due, machine.captured = number, True, {0: 0.0}
    machine.start_saving((number,), books.position(books.BatchDispatcher(10)), None, 0)
    machine.on_saved(("worker", 0), saved)
    manifest = machine.pop_complete()
    assert manifest is not None
    checkpoint_folder.commit(run, manifest, keep, is_synced)


def test_an_interrupted_save_leaves_a_valid_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whichever file system call is a process's last, the newest checkpoint is the previous or the new one."""
    for last in range(1000):
        run = tmp_path / str(last)
        for number in range(3):
            write_checkpoint(run, number)
        calls = [last]

        def counted(call: Any, calls: list[int] = calls) -> Any:
            def made(*args: Any, **kwargs: Any) -> Any:
                calls[0] -= 1
                if calls[0] < 0:
                    raise Killed
                return call(*args, **kwargs)

            return made

        with monkeypatch.context() as patched:
            for name in ("fsync", "replace", "rename", "unlink", "rmdir", "mkdir", "open"):
                patched.setattr(os, name, counted(getattr(os, name)))
            try:
                write_checkpoint(run, 3)
                is_done = True
            except Killed:
                is_done = False
        found = checkpoint_folder.newest(run)
        assert found is not None
        number = state_dicts.read(found.folder / found.state_file_for(0))["number"]
        assert number == found.manifest.number
        assert number in ((3,) if is_done else (2, 3))
        if is_done:
            assert last > 5
            return


def test_a_damaged_checkpoint_is_ignored(tmp_path: Path) -> None:
    for number in range(2):
        write_checkpoint(tmp_path, number)
    path = checkpoint_folder.folder_of(tmp_path, 1) / checkpoint_folder.worker_state_file(0)
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)
    found = checkpoint_folder.newest(tmp_path)
    assert found is not None
    assert found.manifest.number == 0


def test_unsynced_checkpoints_never_evict_synced_ones(tmp_path: Path) -> None:
    for number in range(9):
        write_checkpoint(tmp_path, number, is_synced=number % 3 == 0)
    assert sorted(int(path.name) for path in (tmp_path / "cuts").iterdir()) == [3, 6, 7, 8]


# When -----------------------------------------------------------------------------------------------------------------


def test_per_update_checkpoints_are_synced_when_a_save_is_due() -> None:
    machine, synced = CheckpointTracker(every_updates=3, every_update=True, spec=EMPTY), []
    for update in range(1, 8):
        assert machine.on_update(update)
        machine.on_captured(0, m.StateCaptured(machine.number))
        machine.start_saving((update,), books.position(books.BatchDispatcher(10)), None, 0)
        machine.on_saved(("worker", 0), m.CheckpointSaved(machine.number - 1))
        assert machine.pop_complete() is not None
        synced.append(machine.needs_fsync)
    assert synced == [False, False, True] * 2 + [False]


def test_a_checkpoint_waits_for_workers_to_reach_the_same_update() -> None:
    machine = CheckpointTracker(every_updates=2, spec=EMPTY)
    assert not machine.on_update(1)
    assert machine.on_update(2)
    machine.on_captured(0, m.StateCaptured(0))
    assert not machine.is_ready({0, 1})
    assert not machine.on_update(3), "it is due already"
    machine.on_captured(1, m.StateCaptured(0))
    assert not machine.is_ready({0, 1}), "worker 0 has gone on since"
    machine.on_captured(0, m.StateCaptured(0, edits=1.0))
    assert not machine.is_ready({0, 1}), "they hold different values"
    machine.on_captured(0, m.StateCaptured(0))
    assert machine.is_ready({0, 1})
    machine.start_saving((3,), books.position(books.BatchDispatcher(10)), None, 0)
    assert not machine.on_update(9), "one is being written"
    machine.on_saved(("worker", 0), m.CheckpointSaved(0))
    assert machine.pop_complete() is None
    assert machine.on_leave(1) == 0
    assert machine.pop_complete() is None, "its files are missing"


# The place in the data ------------------------------------------------------------------------------------------------


@given(
    examples=st.integers(1, 40),
    before=st.dictionaries(st.integers(0, 3), st.integers(1, 5), min_size=1),
    after=st.dictionaries(st.integers(0, 3), st.integers(1, 5), min_size=1),
    assignments=st.tuples(*[st.sampled_from(["dynamic", "fixed"])] * 2),
    moves=st.lists(st.tuples(st.integers(0, 3), st.sampled_from(["take", "use", "back"])), max_size=40),
)
def test_the_dispatcher_resumes_with_unused_examples(
    examples: int, before: dict[int, int], after: dict[int, int], assignments: Any, moves: list[tuple[int, str]]
) -> None:
    used: list[int] = []
    first = books.BatchDispatcher(examples, assignment=assignments[0])
    granted: dict[int, list[books.Assigned]] = {worker: [] for worker in before}
    for worker, batch in before.items():
        books.step(first, books.AddWorker(worker, batch))

    def look(actions: list[books.Action], by: dict[int, list[books.Assigned]]) -> None:
        for action in actions:
            if isinstance(action, books.Assigned):
                by[action.worker].append(action)

    def use(ledger: books.BatchDispatcher, worker: int, by: dict[int, list[books.Assigned]]) -> None:
        grant = by[worker].pop(0)
        used.extend(place for start, stop in grant.ranges for place in range(start, stop))
        look(books.step(ledger, books.Settle(worker, (grant.grant,), "used")), by)

    look(books.step(first, books.RequestBatch(min(before), 0, False)), granted)
    for worker, move in moves:
        if worker not in before:
            continue
        if move == "take":
            look(books.step(first, books.RequestBatch(worker, 0, False)), granted)
        elif granted[worker] and move == "use":
            use(first, worker, granted)
        elif granted[worker]:
            grant = granted[worker].pop(0).grant
            look(books.step(first, books.Settle(worker, (grant,), "returned")), granted)
    position = books.position(first)
    again = books.BatchDispatcher(examples, assignment=assignments[1])
    for worker, batch in after.items():
        books.step(again, books.AddWorker(worker, batch))
    books.resume(again, position)
    later: dict[int, list[books.Assigned]] = {worker: [] for worker in after}
    while again.is_open:
        for worker in after:
            look(books.step(again, books.RequestBatch(worker, 0, worker not in again.stalled)), later)
            while later[worker]:
                use(again, worker, later)
    assert sorted(used) == list(range(examples))
