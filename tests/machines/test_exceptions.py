"""After an exception that the script catches, machines go on as one process does, or all end with that error."""

import contextlib
import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, Dataset

import paceline
from paceline.errors import PacelineError, ScriptError
from paceline.job import Job
from paceline.machines.model import MachinesModel
from paceline.split import link_mesh
from paceline.split.sharing import gradients
from tests.machines.test_delays import _known_records  # noqa: F401
from tests.support.ranks import run_ranks

WIDTH, CLASSES, PASSES, BAD_PASS = 4, 3000, 4, 6
WAYS = {
    "turns": {"turns": [1, 1]},
    "three turns": {"turns": [1, 1, 1]},
    "shares": {"shares": [1, 1]},
    "three shares": {"shares": [1, 1, 1]},
    "pipeline": {"pipeline": 2, "cuts": [1], "micro_batches": 1},
    "three stages": {"pipeline": 3, "cuts": [1, 2], "micro_batches": 1},
}


class Fault(torch.autograd.Function):
    """Raises at `place`. Its class attributes are no state of the model."""

    place = None

    @staticmethod
    def check(place):
        if Fault.place == place:
            raise torch.OutOfMemoryError(f"no room in {place}")

    @staticmethod
    def forward(ctx, x):
        Fault.check("forward")
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        Fault.check("backward")
        return gradient


class Block(nn.Linear):
    def forward(self, x):
        return Fault.apply(super().forward(x).tanh())


def build():
    torch.manual_seed(0)
    return nn.Sequential(*(Block(WIDTH, WIDTH) for _ in range(3)), nn.Linear(WIDTH, CLASSES)).double()


def fit(model, split, place, is_faulty=True, rows=3, uses_backward=False, resets=False):
    """Catch every exception, as a careless loop does. The bad pass has `rows`, and the others have 3."""
    generator = torch.Generator().manual_seed(1)
    caught = []
    if place == "hook":
        model[3].bias.register_hook(lambda _: Fault.check("hook"))

    def loss_of(x):
        labels = torch.full((len(x),), CLASSES if Fault.place == "label" else 0)
        loss = F.cross_entropy(model(x), labels)
        Fault.check("loss")
        return loss

    for index in range(2 * PASSES):
        x = torch.randn(rows if index == BAD_PASS else 3, WIDTH, generator=generator, dtype=torch.float64)
        Fault.place = place if index == BAD_PASS and is_faulty else None
        try:
            if place == "evaluation":
                with torch.no_grad():
                    Fault.place = Fault.place and "forward"
                    model(x).sum().item()
            if uses_backward and split:
                split.shared.backward(loss_of, x)
            else:
                loss_of(x).backward()
        except Exception as error:
            caught.append(type(error).__name__)
            if resets:
                model.zero_grad()
        Fault.place = None
        if index % PASSES == PASSES - 1:
            if split:
                split.finish_gradients()
                split.mesh.barrier("a step")
            with torch.no_grad():
                for each in model.parameters():
                    each -= 0.1 * each.grad
            model.zero_grad()
    return caught, {name: each.clone() for name, each in model.state_dict().items()}


def on_machines(way, place, faulty=None, **options):
    """Return each machine's result or error. `faulty` is the only rank that raises."""
    settings = WAYS[way]
    job = Job(machines=3 if "three" in way else 2, parallel=settings)
    initial = build()

    def rank(mesh):
        mesh.parallel = job.parallel
        link_mesh.PATIENCE_S = 0.2
        model = copy.deepcopy(initial)
        split = MachinesModel(model, [torch.optim.SGD(model.parameters())], mesh, job)
        # The runtime passes a machine's failure on to the others.
        mesh.first_failure.subscribe(lambda error: [mesh.links.post(peer, "failed", b"") for peer in mesh.peers])
        deliver = mesh.deliver

        def on_message(machine, topic, payload):
            if topic == "failed":
                mesh.report_failure(PacelineError("another machine has failed", ""))
            else:
                deliver(machine, topic, payload)

        mesh.deliver = on_message
        try:
            return fit(model, split, place, faulty in (None, mesh.rank), **options)
        except PacelineError as error:
            return error.what

    return run_ranks({"pipeline": job.machines}, rank, 60, links=True)


def assert_goes_on(way, place, **options):
    caught, weights = fit(build(), None, place, **options)
    assert len(caught) == 1
    for found in on_machines(way, place, **options):
        assert found[0] == caught, found
        torch.testing.assert_close(found[1], weights, rtol=0, atol=1e-10)


def assert_ends(results, text):
    assert all(isinstance(each, str) for each in results), results
    own = [each for each in results if each != "another machine has failed"]
    assert own
    assert all(text in each for each in own), own


@pytest.mark.parametrize(
    ("way", "place"),
    [
        *((way, "forward") for way in ("turns", "three turns", "shares", "three shares")),
        *((way, "loss") for way in ("turns", "shares", "pipeline")),
        *((way, "backward") for way in ("shares", "three shares")),
        ("turns", "evaluation"),
        ("shares", "evaluation"),
        ("shares", "label"),
    ],
)
def test_a_loop_goes_on_with_its_earlier_gradients_if_all_machines_raise(way, place):
    assert_goes_on(way, place, rows=3 if "shares" in way else 4)


def test_a_loop_goes_on_after_worker_backward_has_raised_on_all_machines():
    assert_goes_on("shares", "loss", uses_backward=True)


@pytest.mark.parametrize(
    ("way", "place", "faulty"),
    [
        ("turns", "forward", None),  # The other machine has gone ahead.
        ("three turns", "forward", None),
        ("turns", "backward", None),
        ("three turns", "backward", None),
        ("shares", "forward", 1),
        ("three shares", "forward", 0),
        ("shares", "backward", 0),
        ("three shares", "backward", 2),
        ("shares", "evaluation", 1),
        ("shares", "hook", 1),
        ("pipeline", "forward", 0),
        ("three stages", "forward", 1),
        ("pipeline", "backward", 1),
        ("three stages", "backward", 0),
        ("pipeline", "evaluation", 1),
    ],
)
def test_all_machines_end_with_an_exception_that_only_some_have_raised(way, place, faulty):
    assert_ends(on_machines(way, place, faulty), "raised OutOfMemoryError in a")


@pytest.mark.parametrize(("way", "faulty"), [("turns", None), ("shares", 1), ("pipeline", 1)])
def test_all_machines_end_with_an_exception_in_one_machines_loss_function(way, faulty):
    assert_ends(on_machines(way, "loss", faulty, uses_backward=True), "no room in loss")


def test_all_machines_end_with_an_exception_that_does_not_recur_on_those_that_wait():
    assert_ends(on_machines("turns", "forward", faulty=1, rows=4), "machine 1 raised OutOfMemoryError")


def test_all_machines_end_with_an_exception_in_a_loss_that_only_the_holder_of_the_logits_computes():
    assert_ends(on_machines("turns", "label"), "raised IndexError in an operation on the model's output")


@pytest.mark.parametrize("way", ["three turns", "shares", "pipeline"])
def test_an_exception_in_one_machines_own_code_ends_the_run(way):
    results = on_machines(way, "loss", faulty=1)
    assert all(isinstance(each, str) for each in results), results


@pytest.mark.parametrize("way", ["turns", "shares"])
def test_a_loop_goes_on_if_it_resets_the_gradients_after_a_hook_has_raised(way):
    assert_goes_on(way, "hook", resets=True)


@pytest.mark.parametrize("way", ["turns", "shares"])
def test_the_gradients_of_a_pass_whose_hook_has_raised_make_no_update(way):
    assert_ends(on_machines(way, "hook"), gradients.DROPPED_PASS)


def test_machines_that_wait_for_each_other_raise_but_a_slow_one_is_awaited():
    def rank(mesh):
        link_mesh.PATIENCE_S = 0.01
        if mesh.rank:
            mesh.take(0, "late")
        else:  # It goes on only when both others have reported their wait.
            while len(mesh._deadlocks.stalled) < 2:
                mesh.first_failure.wait(0.01)
            mesh.spread("late", b"")
        mesh.barrier("all have gone on")
        with pytest.raises(ScriptError, match=r"all wait, machine 0 .* in test_exceptions.py:\d+, machine 1 .*py:"):
            mesh.take((mesh.rank + 1) % 3, "never")

    run_ranks({"pipeline": 3}, rank, 60, links=True)


# Whole runs -----------------------------------------------------------------------------------------------------------


class Rows(Dataset):
    def __len__(self):
        return 24

    def __getitem__(self, index):
        Fault.check(f"row {index}")
        return torch.full((WIDTH,), index / 24, dtype=torch.float64)


class FaultySGD(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})

    @torch.no_grad()
    def step(self, closure=None):
        Fault.check("step")
        for each in self.param_groups[0]["params"]:
            each -= 0.1 * each.grad


def faulty_run(worker, place):
    model = build()
    teacher = build().requires_grad_(False)
    model, optimizer, loader = worker.prepare(model, FaultySGD(model.parameters()), DataLoader(Rows(), 4))
    teacher = worker.prepare_frozen(teacher)
    is_faulty = worker.process_rank == 1
    with contextlib.suppress(torch.OutOfMemoryError):
        for index, x in enumerate(loader):
            Fault.place = place if is_faulty and index >= 2 else None
            with contextlib.suppress(torch.OutOfMemoryError):
                with torch.no_grad():
                    target = teacher(x)
                F.mse_loss(model(x), target + 1).backward()
                optimizer.step()
            optimizer.zero_grad()


@pytest.mark.parametrize(
    ("place", "text"), [("step", "no room in step"), ("forward", "no room in forward"), ("row 17", "diverged")]
)
def test_a_run_ends_after_one_machine_has_caught_an_exception(place, text, tmp_path):
    with pytest.raises(PacelineError, match=text):
        paceline.launch(lambda worker: faulty_run(worker, place), machines=2, shares="1,1", threads=1, runs=tmp_path)
