"""The objects of an installed library are saved with a script's variables, and once for all machines."""

import functools
import sys
import types

import pytest
import torch
from torch import nn

from paceline.model.serialization import state_dicts
from paceline.model.tensor_bytes import from_bytes
from paceline.train.resume import rank_states, script_frames, variable_capture
from paceline.train.resume.variable_capture import ScriptVariables

LIBRARY = """
import copy, torch

class Total:
    def __init__(self, model): self.sums = [torch.zeros(50_000)]
    def add(self): self.sums[0] += 1
    def read(self): return self.sums[0][0].item()
    def load(self, models, folder): raise AssertionError("a hook was called")

class Stateful(Total):
    def state_dict(self): return {"sums": self.sums}
    def load_state_dict(self, state): self.sums = state["sums"]

class Nested(Total):
    def __init__(self, model): self.inner = Total(model)
    sums = property(lambda self: self.inner.sums)

class Wrapper(torch.nn.Module):
    def __init__(self, model):
        super().__init__()
        self.online, self.average = model, copy.deepcopy(model).requires_grad_(False)
        self.average.bias.zero_()
    def add(self): self.average.bias += 1
    def read(self): return self.average.bias.item()

class Global:
    def __init__(self, model): self.load(None, None)
    def add(self): global count; count += 1
    def read(self): return count
    def load(self, models, folder): global count; count = 0
"""
HOOKS = {
    "closure": lambda total: lambda models, folder: total.load(models, folder),
    "method": lambda total: total.load,
    "partial": lambda total: functools.partial(type(total).load, total),
}


@pytest.fixture
def library(monkeypatch):
    module = types.ModuleType("averaging")
    module.__file__ = "site-packages/averaging.py"
    monkeypatch.setitem(sys.modules, "averaging", module)
    exec(LIBRARY, vars(module))
    return module


@pytest.mark.parametrize(
    ("kind", "way"),
    [
        *((kind, way) for kind in ("Stateful", "Total", "Nested") for way in HOOKS),
        *(("Stateful", "variable"), ("Wrapper", "variable"), ("Total", "callback"), ("Global", "method")),
    ],
)
def test_an_object_of_any_size_is_saved_once_and_restored(library, kind, way, monkeypatch):
    monkeypatch.setattr(variable_capture, "MAX_ELEMENTS", 100)  # 100 kB

    def script(saved):
        model = nn.Linear(1, 1)
        total = alias = getattr(library, kind)(model)
        variables = ScriptVariables(model, None)
        variables.libraries.hooks = [HOOKS[way](total)] if way in HOOKS else []
        variables.libraries.callbacks = [total] if way == "callback" else []
        variables.begin_pass()
        if saved:
            variables.load_state_dict(state_dicts.from_bytes(saved))
        alias.add()
        return total.read(), state_dicts.EncodedState(variables.state_dict(), "state").to_bytes()

    data = b""
    for expected in (1, 2, 3):
        count, data = script(data)
        assert count == expected
        assert len(data) < 300_000


def test_a_librarys_loop_saves_a_large_copy_of_the_weights_but_no_view(monkeypatch):
    monkeypatch.setattr(variable_capture, "MAX_ELEMENTS", 10)
    model = nn.Linear(100, 100)
    variables = ScriptVariables(model, None)
    variables.roots = {"library": {}}
    variables.begin_pass()
    live = model.state_dict()
    best = {name: value.clone() for name, value in live.items()}
    (saved,) = variables.state_dict()["plain"].values()
    torch.testing.assert_close(saved, {"best": best})


def test_a_downloaded_metric_is_not_the_scripts_state():
    metric = type("Accuracy", (), {"__module__": "evaluate_modules.metrics.accuracy"})()
    metric.filelocks = metric.file_paths = None
    variables = ScriptVariables(nn.Linear(1, 1), None)
    variables.begin_pass()
    metric.filelocks, metric.file_paths = [object()], ["cache.arrow"]
    assert not any(variables.state_dict().values())


@pytest.mark.parametrize(("call", "is_read"), [("vars()", True), ("vars(code)", False)])
def test_only_a_bare_vars_reads_a_loop_variable(call, is_read):
    assert script_frames.is_read(compile(call, "script", "exec"), "step") == is_read


def test_a_follower_stores_only_the_tensors_that_differ_from_the_leaders():
    leader, follower = ({"parts": {"ema": [torch.ones(50_000), torch.full([5000], own)]}} for own in (0.0, 1.0))
    shared = dict(set(rank_states.digests(leader)) & set(rank_states.digests(follower)))
    data = state_dicts.EncodedState(rank_states.without(follower, shared), "state").to_bytes()
    assert len(data) < 21_000
    layout = rank_states.RankLayout(rank=1, pipeline=2)
    saved = rank_states.combine(leader, [from_bytes(data, torch.uint8, [len(data)])], layout)
    torch.testing.assert_close(rank_states.select(saved, layout, None)[0], follower)
