"""Sparse tables: the row index, optimizers, initialization, merging and eviction."""

import subprocess
import sys

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from paceline.errors import FrameError
from paceline.model.sparse.row_index import RowIndex, owner
from paceline.model.sparse.table_shard import TableShard, initial_rows, merge
from paceline.model.table_spec import FTRL, SGD, Adagrad, Adam, Evict, RowAdagrad, TableSpec

torch.set_num_threads(1)
IDS = st.one_of(st.integers(-(2**63), 2**63 - 1), st.integers(0, 50))
EXTREMES = np.array([-(2**63), -1, 0, 1, 2**63 - 1])


@given(st.lists(st.tuples(st.booleans(), st.lists(IDS, max_size=40, unique=True)), max_size=12))
def test_the_index_is_a_dictionary(changes):
    index, model = RowIndex(), dict[int, int]()
    for puts, ids in changes:
        keys = np.array(ids, np.int64)
        if puts:
            for key, slot in zip(ids, index.insert(keys), strict=True):
                assert model.setdefault(key, int(slot)) == slot
        else:
            index.remove(keys)
            for key in ids:
                model.pop(key, None)
        assert len(index) == len(model)
        assert len(set(model.values())) == len(model), "no slot is given to two"
        everything = np.array([*model, *ids, 77], np.int64)
        assert index.find(everything).tolist() == [model.get(int(key), -1) for key in everything]
    assert sorted(index.ids()[0].tolist()) == sorted(model)


def test_freed_slots_are_used_again_and_the_index_stays_small():
    index = RowIndex()
    for start in range(0, 100_000, 1000):
        index.insert(np.arange(start, start + 1000))
        index.remove(np.arange(start, start + 1000))
    assert index.insert(np.arange(5)).max() < 1000
    index = RowIndex()
    index.insert(np.arange(200_000) * 7919)
    assert index.nbytes / 200_000 < 40


@given(st.lists(IDS, unique=True, max_size=100), st.integers(1, 5))
def test_each_id_has_one_owner(ids, shards):
    keys = np.array(ids, np.int64)
    owners = owner(keys, shards)
    assert owners.tolist() == [int(owner(keys[i : i + 1], shards)[0]) for i in range(len(keys))]
    assert all(0 <= o < shards for o in owners)


def test_owners_share_evenly():
    counts = np.bincount(owner(np.arange(40_000), 4), minlength=4)
    assert counts.min() > 9_500


@settings(max_examples=50)
@given(
    st.lists(
        st.tuples(st.sampled_from([1.0, 0.5, -2.0]), st.lists(st.integers(-3, 3), max_size=8)), min_size=1, max_size=4
    )
)
def test_merging_adds_up(parts):
    given_parts = [
        (c, np.array(ids, np.int64), torch.arange(2.0 * len(ids), dtype=torch.float64).view(-1, 2) + i)
        for i, (c, ids) in enumerate(parts)
    ]
    expected: dict[int, torch.Tensor] = {}
    for c, ids, rows in given_parts:
        for key, row in zip(ids.tolist(), rows, strict=True):
            expected[key] = expected.get(key, torch.zeros(2, dtype=torch.float64)) + c * row
    ids, rows = merge(given_parts)
    assert ids.tolist() == sorted(expected)
    for key, row in zip(ids.tolist(), rows, strict=True):
        torch.testing.assert_close(row, expected[key])


def steps(rule, count=4, lr=None):
    """A table after some updates of some rows, its initial values, and the gradients."""
    spec = TableSpec("t", 0, 3, "float64", rule=rule)
    table, ids = TableShard(spec), np.array([2, 5, 9])
    start = initial_rows(spec, ids)
    generator = torch.Generator().manual_seed(0)
    gradients = [torch.randn(3, 3, generator=generator, dtype=torch.float64) for _ in range(count)]
    for version, gradient in enumerate(gradients):
        table.update(ids, gradient.clone(), version, lr)
    return table.read(ids), start, gradients


@pytest.mark.parametrize(
    ("rule", "make"),
    [
        (SGD(0.1), lambda ps: torch.optim.SGD(ps, lr=0.1)),
        (Adagrad(0.1), lambda ps: torch.optim.Adagrad(ps, lr=0.1)),
        (Adagrad(0.1, initial=0.3), lambda ps: torch.optim.Adagrad(ps, lr=0.1, initial_accumulator_value=0.3)),
        (Adam(0.1), lambda ps: torch.optim.SparseAdam(ps, lr=0.1)),
    ],
)
def test_rules_equal_torch(rule, make):
    values, start, gradients = steps(rule)
    parameter = torch.nn.Parameter(start.clone())
    optimizer = make([parameter])
    for gradient in gradients:
        parameter.grad = gradient.to_sparse(1) if rule.__class__ is not SGD else gradient
        optimizer.step()
    torch.testing.assert_close(values, parameter.detach(), rtol=1e-12, atol=1e-12)


def test_row_adagrad_has_one_sum_a_row():
    values, w, gradients = steps(RowAdagrad(0.1, eps=1e-8))
    s = torch.zeros(3, 1, dtype=torch.float64)
    for g in gradients:
        s = s + g.square().mean(1, keepdim=True)
        w = w - 0.1 * g / (s.sqrt() + 1e-8)
    torch.testing.assert_close(values, w)


@pytest.mark.parametrize("l1", [0.0, 3.0])
def test_ftrl_is_the_papers_algorithm(l1):
    rule = FTRL(lr=0.2, beta=0.5, l1=l1, l2=0.1)
    values, w, gradients = steps(rule, 30)
    n = np.zeros((3, 3))
    z = -w.numpy() * (0.5 / 0.2 + 0.1) - l1 * np.sign(w.numpy())
    w = w.numpy().copy()
    for gradient in gradients:
        g = gradient.numpy()
        sigma = (np.sqrt(n + g * g) - np.sqrt(n)) / 0.2
        z += g - sigma * w
        n += g * g
        w = np.where(np.abs(z) <= l1, 0.0, -(z - np.sign(z) * l1) / ((0.5 + np.sqrt(n)) / 0.2 + 0.1))
    torch.testing.assert_close(values, torch.from_numpy(w))
    assert not (values == 0).any() or l1


RATES = [0.0, 0.05, 0.1, 0.1, 0.02, 0.0, 0.3]
"""A warm-up from 0, a decay to 0, a new start."""


@pytest.mark.parametrize(
    ("rule", "make"),
    [(SGD(), torch.optim.SGD), (Adagrad(), torch.optim.Adagrad), (Adam(), torch.optim.SparseAdam)],
)
def test_rules_equal_torch_under_a_schedule(rule, make):
    table = TableShard(TableSpec("t", 0, 3, "float64", rule=rule))
    ids = np.array([2, 5, 9])
    parameter = torch.nn.Parameter(table.read(ids))
    optimizer = make([parameter], lr=1.0)
    for version, lr in enumerate(RATES):
        gradient = torch.full((3, 3), 0.5 - version, dtype=torch.float64)
        parameter.grad = gradient.clone() if make is torch.optim.SGD else gradient.to_sparse(1)
        optimizer.param_groups[0]["lr"] = lr
        optimizer.step()
        table.update(ids, gradient, version, lr / 2, lr_scale=2.0)  # as a late update's rate is divided
    torch.testing.assert_close(table.read(ids), parameter.detach(), rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("l1", [0.0, 3.0])
def test_ftrl_under_a_schedule_is_the_papers_general_form(l1):
    """Its sigma is the growth of 1 / rate, whatever the rate is made of."""
    table, ids = TableShard(TableSpec("t", 0, 3, "float64", rule=FTRL(0.1, 0.5, l1))), np.array([2, 5, 9])
    w, n, z, inverse = table.read(ids).numpy(), np.zeros((3, 3)), np.zeros((3, 3)), np.zeros((3, 3))
    z -= l1 * np.sign(w)
    generator = np.random.default_rng(0)
    for version, lr in enumerate([rate for rate in 4 * RATES if rate]):
        g = generator.normal(size=(3, 3))
        n += g * g
        z += g - ((0.5 + np.sqrt(n)) / lr - inverse) * w
        inverse = (0.5 + np.sqrt(n)) / lr
        w = np.where(np.abs(z) <= l1, 0.0, -(z - np.sign(z) * l1) / inverse)
        table.update(ids, torch.from_numpy(g), version, lr)
        torch.testing.assert_close(table.read(ids), torch.from_numpy(w))


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("rule", [SGD(), Adagrad(), RowAdagrad(), FTRL(), FTRL(beta=0.0), FTRL(l1=0.7, l2=0.3)])
def test_a_new_learning_rate_moves_no_weight(rule, dtype):
    table = TableShard(TableSpec("t", 0, 3, dtype, rule=rule))
    ids, never = np.arange(50), np.arange(50, 60)
    for version in range(5):
        table.update(ids, torch.ones(50, 3, dtype=table.dtype) * (version - 1.5), version, 0.1)
    everything = np.concatenate([ids, never])
    before = table.read(everything)
    assert not isinstance(rule, FTRL) or not rule.l1 or 0 < int((before == 0).sum()) < before.numel()
    for version, lr in enumerate(RATES):
        table.update(everything, torch.zeros(60, 3, dtype=table.dtype), version, lr)
    torch.testing.assert_close(table.read(everything), before, rtol=1e-6, atol=1e-7)
    assert torch.equal(table.read(everything) == 0, before == 0)


@pytest.mark.parametrize("init", ["normal", "uniform", "zeros"])
def test_initial_rows_depend_only_on_seed_and_id(init):
    spec = TableSpec("t", 0, 5, init=init, scale=2.0, seed=7)
    one = initial_rows(spec, EXTREMES)
    assert torch.equal(one, initial_rows(spec, EXTREMES[::-1].copy()).flip(0))
    other = initial_rows(TableSpec("u", 0, 5, init=init, scale=2.0, seed=8), EXTREMES)
    assert torch.equal(one, other) == (init == "zeros")
    values = initial_rows(TableSpec("t", 0, 50, "float64", init=init, scale=2.0), np.arange(4000))
    expected = {"normal": 2.0, "uniform": 2 / 3**0.5, "zeros": 0.0}[init]
    assert float(values.std()) == pytest.approx(expected, rel=0.02)
    assert abs(float(values.mean())) < 0.03
    assert init != "uniform" or float(values.abs().max()) <= 2.0


def test_reading_stores_nothing_and_updates_only_what_they_touch():
    table = TableShard(TableSpec("t", 0, 4, rule=SGD(1.0)))
    before = table.read(EXTREMES)
    assert len(table) == 0
    table.update(EXTREMES[:2], torch.ones(2, 4), 1)
    after = table.read(EXTREMES)
    torch.testing.assert_close(after[:2], before[:2] - 1)
    assert torch.equal(after[2:], before[2:])
    assert table.read(np.empty(0, np.int64)).shape == (0, 4)
    table.update(np.empty(0, np.int64), torch.empty(0, 4), 2)


def test_rows_are_evicted_by_age_and_count_and_reinitialized():
    spec = TableSpec("t", 0, 2, rule=Adagrad(1.0), evict=Evict(after=5))
    table = TableShard(spec)
    table.update(np.array([1, 2]), torch.ones(2, 2), 1)
    table.update(np.array([2, 3]), torch.ones(2, 2), 6)
    assert table.evict(7) == 1
    assert sorted(table.export()[0].tolist()) == [2, 3]
    assert torch.equal(table.read(np.array([1])), initial_rows(spec, np.array([1])))
    table.update(np.array([4]), torch.ones(1, 2), 7)  # in the slot that has become free
    torch.testing.assert_close(table.read(np.array([4])), initial_rows(spec, np.array([4])) - 1)
    few = TableShard(TableSpec("t", 0, 2, rule=SGD(1.0), evict=Evict(most=3)))
    for version in range(6):
        few.update(np.array([version]), torch.ones(1, 2), version)
    assert few.evict(6) == 3
    assert sorted(few.export()[0].tolist()) == [3, 4, 5]


def test_export_and_restore():
    spec = TableSpec("t", 0, 3, rule=Adam(0.1))
    table, copy = TableShard(spec), TableShard(spec)
    table.update(EXTREMES, torch.ones(5, 3), 1)
    copy.restore(*table.export())
    for each in (table, copy):
        each.update(EXTREMES[:3], torch.ones(3, 3), 2)
    assert torch.equal(table.read(EXTREMES), copy.read(EXTREMES))


def test_memory_is_that_of_the_touched_rows():
    table = TableShard(TableSpec("t", 10**9, 64, rule=Adagrad(0.1)))
    ids = np.unique(np.random.default_rng(0).integers(0, 10**9, 150_000))
    for part in np.array_split(ids, 10):
        table.update(part, torch.ones(len(part), 64), 1)
    assert table.nbytes < 1.4 * len(ids) * 64 * 4 * 2


def test_invalid_ids_and_shapes_raise():
    table = TableShard(TableSpec("t", 10, 4))
    with pytest.raises(FrameError, match="id 10 in table t of 10 rows"):
        table.read(np.array([3, 10]))
    with pytest.raises(FrameError, match="id -1"):
        table.update(np.array([-1]), torch.ones(1, 4), 1)
    with pytest.raises(FrameError, match="shape"):
        table.update(np.array([1]), torch.ones(1, 3), 1)


def test_insert_and_remove_invalidate_the_lookup_cache() -> None:
    index, ids = RowIndex(), np.arange(0, 3000, 3)
    assert (index.find(ids) == -1).all()
    slots = index.insert(ids)
    assert np.array_equal(index.find(ids), slots)
    index.find(ids)[:] = -7  # an answer is the caller's own
    assert np.array_equal(index.find(ids), slots)
    index.remove(ids[:10])
    assert (index.find(ids)[:10] == -1).all()
    assert np.array_equal(index.find(ids)[10:], slots[10:])
    asked = ids[10:].copy()
    index.find(asked)
    asked[0] = 1  # the memory of ids is used again for others
    assert index.find(asked)[0] == -1


def test_tables_grow_where_addresses_are_limited() -> None:
    """As under `ulimit -v`, in a process of its own: the same rows as without a limit, and a name for the end."""
    body = """
import resource
import numpy as np, torch
from paceline.model.sparse import table_shard as tables
from paceline.model.table_spec import Adagrad, TableSpec

tables.GROWTH_ROWS, tables.MIN_RESERVE_BYTES = 64, 4096
SPEC = TableSpec("t", 0, 32, rule=Adagrad(0.1))

def fill(table):
    for start in range(0, 1000, 100):
        table.update(np.arange(start, start + 150), torch.ones(150, 32), 1)
    return table.read(np.arange(0, 1150, 7))

free = fill(tables.TableShard(SPEC))
used = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (used + 200_000_000, resource.RLIM_INFINITY))
assert all(torch.equal(fill(table), free) for table in [tables.TableShard(SPEC) for _ in range(20)])
tables.GROWTH_ROWS = 10**7
tables.TableShard(SPEC).update(np.arange(1), torch.ones(1, 32), 1)
"""
    done = subprocess.run([sys.executable, "-c", body], capture_output=True, text=True)
    assert "ModelError: a table of 10000000 rows of 256 bytes does not fit" in done.stderr
