"""Raw kernels, `torch.func` and `torch.compile` give the weights of one process in every way."""

import ctypes

import pytest
import torch
from torch import nn

from paceline.machines.divided.coupling import find_coupling
from paceline.model import dirty_tracking, trees
from paceline.model.passes.micro_batches import Workload
from paceline.split.sharing import saved_tensors
from paceline.split.sharing.dataflow import Dataflow
from paceline.train.patches import custom_kernels, table
from tests.generated.machines import Machines
from tests.machines.custom_kernels import KERNELS, Program, assert_shared_and_equal, compiled

CASES = [
    "raw between pipeline",
    "raw block divided",
    "raw loop-weight turns",
    "native between pipeline",
    "native block pipeline",
    "native loop-weight pipeline",
    "native large-loop-loss divided",
    "overwriting between pipeline",
    "in-place loop-weight pipeline",
    "in-place large-loop-loss turns",
    "numpy between pipeline",
    "fused model-loss divided",
    "grad block changing",
    "vmap model-loss pipeline",
    "jvp block divided",
    "compiled-fused model-loss changing",
    "flex between pipeline",
    "fullgraph large-loop-loss turns",
    "fullgraph loop-weight pipeline",
    "plain compiled-model turns",
    "plain compiled-model pipeline",
    "plain compiled-blocks pipeline",
    "plain compiled-mean divided",
]


@pytest.fixture(scope="module")
def machines():
    with Machines(timeout_s=60) as started:
        yield started


@pytest.mark.parametrize("case", CASES)
def test_machines_give_the_weights_of_one_process(machines, case):
    kernel, place, way = case.split()
    program = Program(kernel, place)
    reports = machines.run(program, way)
    with torch.compiler.set_stance("force_eager"):
        assert_shared_and_equal(reports, program.train(), 1e-8)


def test_references_that_a_library_took_earlier_are_patched(monkeypatch):
    class Kernel(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            return x + 1

    class Layer(nn.Module):
        shared = Kernel.apply

    layer = Layer()
    layer.own = Kernel.apply
    enclosed = Kernel.apply
    by_name = {"kernel": Kernel.apply}
    listed = [Kernel.apply]

    def call_all():
        kernels = Kernel.apply, layer.shared, layer.own, enclosed, by_name["kernel"], listed[0]
        return [int(kernel(torch.zeros(()))) for kernel in kernels]

    assert call_all() == [1] * 6
    monkeypatch.setattr(custom_kernels, "StandIn", torch.Tensor)
    monkeypatch.setattr(custom_kernels, "_call_with_real_tensors", lambda *_: 7)
    with table.applied():
        assert call_all() == [7] * 6
    assert call_all() == [1] * 6


class ScalerOnOneMachine:
    seed = 0

    def train(self, prepare):
        scaler = torch.amp.GradScaler("cpu", enabled=prepare.__self__.process_rank == 1)
        model = nn.Linear(4, 1)
        model, optimizer = prepare(model, torch.optim.SGD(model.parameters()))
        scaler.scale(model(torch.ones(2, 4)).mean()).backward()
        scaler.step(optimizer)


def test_a_scaler_on_one_machine_is_named(machines):
    assert "GradScaler" in machines.run(ScalerOnOneMachine(), "turns")[0].error.fix


def test_saved_tensors_are_counted_beside_torch_func(monkeypatch):
    monkeypatch.setattr(saved_tensors, "_are_hooks_refused", False)
    x = torch.ones(2, 3, 4, requires_grad=True).exp()
    _, nbytes = saved_tensors.count_saved_bytes(lambda: KERNELS["fused"](x, torch.ones(4)).exp(), [])
    assert nbytes == 3 * x.nbytes  # two gradients and the result


@pytest.mark.parametrize("kernel", ["raw", "native"])
@pytest.mark.parametrize("mixes", [False, True])
def test_rows_are_followed_through_a_kernel(kernel, mixes):
    class Block(nn.Module):
        def forward(self, x):
            y = KERNELS[kernel](x, torch.ones(4).double())
            return x + (0 * y.mean() if mixes else y)

    model = nn.Sequential(Block())
    work = Workload(model, torch.arange(48.0).double().view(6, 2, 4), is_loss=False)
    assert ("combines the rows" in find_coupling(model, work, torch.device("cpu"), list(model))) == mixes


def test_the_scripts_own_graph_break_still_raises():
    with table.applied(), pytest.raises(torch._dynamo.exc.Unsupported):
        compiled(lambda x: torch._dynamo.graph_break() or x + 1)(torch.ones(1))


def test_a_search_stays_out_of_a_lazily_imported_module():
    assert list(trees.walk([ctypes], enters_objects=True)) == [ctypes]


def test_a_numpy_kernel_may_get_the_former_address_of_another_stages_weight():
    weight = nn.Parameter(torch.ones(4))
    alias = dirty_tracking.Alias(weight)
    activation = weight.data
    weight.data = torch.empty(0)
    alias.on_assigned(weight)

    class Exporting(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            dirty_tracking.on_numpy(x)
            return x + 1

    with Dataflow({"weight": weight}, 0.5):
        result = Exporting.apply(activation)
    assert result.tolist() == [2] * 4
    assert alias.exposed_hash is None
