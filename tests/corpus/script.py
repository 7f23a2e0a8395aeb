"""The train function of a run. It calls one recipe on an imitated slow device, and saves each machine's result."""

import collections
import contextlib
import logging
import threading
import time
from pathlib import Path
from unittest import mock

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from paceline.machines.choice import measurement
from paceline.split.pipeline import weight_gradients
from paceline.split.sharing import audit_schedule
from tests.corpus.recipes import diffusion, embeddings, handwritten, language, speech, vision  # noqa: F401
from tests.corpus.recipes.common import DATA, RECIPES, is_plain
from tests.machines import tour

LINK = (0.0005, 1e9)
"""The delay in seconds and the bits per second that the machines find, whatever this host's loopback can do."""

PRODUCTS = {
    **dict.fromkeys(
        [(nn.Linear, "forward"), (nn.Conv1d, "forward"), (nn.Conv2d, "forward")],
        lambda layer, output: output.numel() * layer.weight.shape[1:].numel(),
    ),
    (nn.LSTM, "forward"): lambda layer, output: len(output) * sum(each.numel() for each in layer.parameters()),
    (weight_gradients._Product, "apply"): lambda rows, output: output.numel() * rows.shape[1],  # a stage's nn.Linear
}
"""For each method, the multiplications in a call, given its first argument and its first output."""


class Meter:
    """Counts the multiplications before each update.

    paceline leaves an object with a lock alone. It would take a plain counter for state that a forward pass changes,
    and every machine would then repeat each pass.
    """

    def __init__(self, worker):
        self.by_update, self._worker, self._lock = collections.Counter(), worker, threading.Lock()

    def add(self, products):
        with self._lock:
            self.by_update[self._worker.version] += products


@contextlib.contextmanager
def slow_device(seconds_per_product, meter):
    """Make layers sleep in proportion to their multiplications, and twice as long in the backward pass.

    Patching the classes leaves the models as they are. A hook or a wrapper would change what paceline does with them.
    """

    def slowed(method, count):
        def slow_method(first, *args, **kwargs):
            output = result = method(first, *args, **kwargs)
            while isinstance(output, tuple):
                output = output[0]
            with torch._C.DisableTorchFunction():
                meter.add(products := count(first, output))
                if seconds := products * seconds_per_product:
                    time.sleep(seconds)
                    if output.grad_fn is not None:
                        output.grad_fn.register_prehook(lambda _: time.sleep(2 * seconds))
                        RemovableHandle.next_id -= 1  # A real hook would keep the backward pass out of the queue.
            return result

        return slow_method

    with contextlib.ExitStack() as stack:
        for (cls, name), count in PRODUCTS.items():
            stack.enter_context(mock.patch.object(cls, name, slowed(getattr(cls, name), count)))
        yield


def train(worker):
    """Write `machine-N.pt`, with the final weights and buffers, and the multiplications before each update."""
    args, folder, meter = worker.args, Path(worker.args["folder"]), Meter(worker)
    if is_plain(worker):
        register_optimizer_step_post_hook(lambda *_: setattr(worker, "version", worker.version + 1))
    else:
        audit_schedule.TIME_SHARE = 0  # Later audits follow the clock, and would count as a step's multiplications.
        measurement.measure_links = tour.equal_links(*LINK)
        logging.getLogger("paceline").addHandler(logging.FileHandler(folder / "messages"))
        logging.getLogger("paceline.machines.choice").setLevel(logging.DEBUG)
    machine = worker.process_rank
    torch.manual_seed(0)
    DATA.manual_seed(args["data_seed"])
    with slow_device(args["seconds_per_product"], meter):
        trained = RECIPES[args["recipe"]](worker)
    models = trained if isinstance(trained, tuple) else [trained]
    state = {f"{i}.{name}": each.clone() for i, model in enumerate(models) for name, each in model.state_dict().items()}
    torch.save({"state": state, "products": dict(meter.by_update)}, folder / f"machine-{machine}.pt")
