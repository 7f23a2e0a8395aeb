"""A snapshot notices every change of a model, and a renewed state restores the model as a new one would."""

import random

import pytest
import torch
from torch import nn

from paceline.model.passes.blocks import all_modules
from paceline.model.passes.model_state import ModelState
from paceline.split.sharing.snapshots import Effects, Snapshot

BUFFERS = {
    "scalar": lambda: torch.tensor(0),
    "flags": lambda: torch.zeros(3, dtype=torch.bool),
    "not_a_number": lambda: torch.full((3,), torch.nan),
    "transposed": lambda: torch.zeros(3, 5).t(),
    "strided": lambda: torch.zeros(4, dtype=torch.bfloat16)[::4],
    "conjugate": lambda: torch.zeros(2, dtype=torch.complex64).conj(),
    "large": lambda: torch.zeros(100_000),
}


def new_model():
    model = nn.Linear(2, 2)
    model.table = {"old": True}
    model.register_buffer("empty", torch.zeros(0, dtype=torch.float16))
    for name, build in BUFFERS.items():
        model.register_buffer(name, build())
    return model


@pytest.mark.parametrize("resizes", [False, True])
@pytest.mark.parametrize("name", BUFFERS)
def test_a_write_through_data_is_noticed(name, resizes):
    model = new_model()
    snapshot = Snapshot(model)
    assert snapshot.is_current
    buffer = model.get_buffer(name)
    if resizes:
        buffer.data = buffer[None]
    else:
        buffer.data.fill_(1)
    assert not snapshot.is_current
    effects, buffers = snapshot.effects()
    assert (effects, list(buffers)) == (Effects.BUFFERS, [name])


def test_an_equal_value_is_no_change():
    model = new_model()
    model.rate = float("0.5")
    snapshot = Snapshot(model)
    for text in "0.5", "0.5", "0.25", "0.25", "0.5":
        model.rate = float(text)
        assert snapshot.is_current == (text == "0.5")


@pytest.mark.parametrize(
    "change",
    [
        lambda model: random.random(),
        lambda model: model.eval(),
        lambda model: model.scalar.data.fill_(5),
        lambda model: model.table.update(new=model.table.pop("old")),
        lambda model: model.register_parameter("late", nn.Parameter(torch.ones(1))),
    ],
)
def test_a_renewed_state_keeps_the_changes_before_it(change):
    def describe():
        return random.getstate(), model.training, int(model.scalar), dict(model.table), list(model.state_dict())

    model = new_model()
    earlier = ModelState(model).copy_values()
    change(model)
    state = earlier.renewed().copy_values()
    expected = describe()
    model.scalar += 1
    model.table["later"] = random.random()
    state.restore()
    assert describe() == expected


def test_all_modules_lists_a_shared_one_once():
    shared = nn.Tanh()
    model = nn.Sequential(shared, nn.Sequential(shared, nn.ModuleList()))
    model.register_module("absent", None)
    assert all_modules(model) == list(model.modules())


def test_a_lazy_registry_is_compared_by_what_it_stores():
    class Registry(dict):
        """Like the auto mappings of Transformers, which import every model when they are iterated."""

        def __len__(self):
            return 300

        def __iter__(self):
            raise ImportError

        keys = values = items = __iter__

    model = torch.nn.Linear(2, 2)
    model.registry = Registry()
    state = ModelState(model).renewed()
    assert state.changed_values() == []
    model.registry["name"] = 7
    assert state.changed_values() == [7]
    state.restore()
    assert "name" not in model.registry
