"""Find the couplings between rows in a pipeline's blocks that the first batch does not exercise."""

import functools
import logging
from collections.abc import Collection

import torch
from torch import nn

from paceline.machines.divided.division import FAILED_ON_PART
from paceline.machines.divided.mixing import RowTracker
from paceline.model import batch_norm, trees
from paceline.model.passes.micro_batches import Workload, batched_choices, batched_inputs, count_rows, take_rows
from paceline.model.passes.trials import Baseline, trial_pass, undone
from paceline.split.pass_observer import PassObserver
from paceline.split.sharing import huggingface, saved_tensors

logger = logging.getLogger(__name__)


def find_coupling(model: nn.Module, work: Workload, device: torch.device, blocks: Collection[nn.Module]) -> str:
    """Return how the script's modules combine rows up to the last of these `blocks`, or nothing if they do not.

    A model that fails in these passes may combine them too, so that is also a reason.
    """
    errors = []
    for batched in batched_choices(work.batch):  # An input may have the batch's length by chance.
        try:
            return saved_tensors.repeat_if_refused(
                functools.partial(_follow_rows, model, work, batched, device, blocks)
            )
        except Exception as error:
            logger.debug("a trial for couplings between rows failed", exc_info=True)
            errors.append(f"{type(error).__name__}: {error}".partition("\n")[0])
    return f"{FAILED_ON_PART} with {errors[0]}"


def _follow_rows(
    model: nn.Module, work: Workload, batched: list[int], device: torch.device, blocks: Collection[nn.Module]
) -> str:
    rows = min(3, count_rows(work.batch))
    tracker = None
    with undone(model, work.function), huggingface.restoring_collected(model):
        baseline = Baseline(model)
        for size in (rows, rows - 1) if rows > 1 else ():
            tracker = RowTracker(size, tracker, blocks)
            with trial_pass(model, device, baseline=baseline), torch.inference_mode(False), torch.enable_grad():
                if found := _run(model, work, batched, size, tracker):
                    return found
    return ""


def _run(model: nn.Module, work: Workload, batched: list[int], size: int, tracker: RowTracker) -> str:
    batch = trees.map_tensors(lambda each: each.detach().clone(), take_rows(work.batch, batched, slice(0, size)))
    inputs = batched_inputs(batch, batched)
    with (
        saved_tensors.keeping_no_activations(),
        batch_norm.replaced(batch_norm.training_layers(model), lambda values, *_: values.clone()),
        tracker.watching(model, not work.is_loss, inputs),
        PassObserver() as observer,
    ):
        work.function(batch)
    if tracker.mixed_block and not observer.backward_coupling:
        return f"the forward pass combines the rows of the batch{tracker.mixed_block}"
    return observer.backward_coupling
