"""Combine the metrics of TRL's trainers when they are logged, instead of in each micro-batch.

`SFTTrainer` gathers four sums in each micro-batch, and `DPOTrainer` fifteen, which only feed their logs. Between
distant machines those round trips take longer than the step, also during local steps. Each worker therefore computes
the metrics of its own batch. Their mean, weighted by what TRL divides by, is the value that TRL would have gathered.

Of the machines that form one worker, only one that has computed a batch's loss keeps its metrics, so none waits for it.
"""

import contextlib
import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from paceline.model.trees import IGNORE_INDEX
from paceline.train.lockstep import Lockstep

TOKENS = "num_tokens"

LOSS_METHODS = {"compute_loss", "_compute_loss", "training_step", "prediction_step"}
"""A script that overrides one of them may gather something that training needs."""

STEP_HELPERS = (
    "_prepare_inputs",
    "_prepare_input",
    "_prepare_context_parallel_inputs",
    "_get_num_items_in_batch",
    "_pad_tensors_to_max_len",
    "compute_loss_context_manager",
    "autocast_smart_context_manager",
)
"""What `training_step` and `prediction_step` call around the loss. A script's own version may keep state."""


def _sft_counts(batch: Mapping[str, Any]) -> dict[str, Any]:
    labels = batch["shift_labels"] if "shift_labels" in batch else batch["labels"][..., 1:]
    return dict.fromkeys(["entropy", "mean_token_accuracy"], (labels != IGNORE_INDEX).sum())


def _dpo_counts(batch: Mapping[str, Any]) -> dict[str, Any]:
    chosen, rejected = (mask[..., 1:].sum() for mask in batch["completion_mask"].chunk(2))
    counts = dict.fromkeys(["logits/chosen", "mean_token_accuracy"], chosen)
    return counts | {"logits/rejected": rejected, "entropy": chosen + rejected}


COUNTS = {"trl.trainer.sft_trainer": _sft_counts, "trl.trainer.dpo_trainer": _dpo_counts}
"""For the module of each trainer, the tokens behind its metrics. The other metrics are means over examples."""


class DeferredMetrics:
    """Holds this worker's metrics until `flush`. For any other trainer, it does nothing."""

    def __init__(self, trainer: Any, lockstep: Lockstep) -> None:
        self._trainer = trainer
        self._lockstep = lockstep
        self._counts = (
            _counts_of(trainer) if lockstep.world > 1 or lockstep.worker.job.backend.acts_as_one_process else None
        )
        self._held: dict[str, list[dict[str, list[float]]]] = {"train": [], "eval": []}
        """The value and the weight of each metric, for each batch. A filler has none."""

    @contextlib.contextmanager
    def of_batch(self, mode: str, batch: Mapping[str, Any], examples: int) -> Iterator[None]:
        """Keep the metrics that TRL computes in this block to this worker. A filler has 0 `examples`."""
        if self._counts is None:
            yield
            return
        trainer = self._trainer
        own = defaultdict[str, list[float]](list)
        counts = {}
        with contextlib.suppress(KeyError):  # TRL reports a batch that lacks these keys.
            counts = self._counts(batch)
        kept = (trainer._metrics[mode], trainer._total_train_tokens)
        is_elsewhere = False

        def gather(value: Any) -> Any:
            nonlocal is_elsewhere
            if mode == "train" and getattr(value, "is_pending", False) and not value.elements.is_fetched:
                is_elsewhere = True
                return torch.zeros_like(value)
            return value

        trainer._metrics[mode] = own
        trainer._total_train_tokens = 0
        trainer.accelerator.gather_alone = gather
        try:
            yield
        finally:
            (trainer._metrics[mode], trainer._total_train_tokens) = kept
            trainer.accelerator.gather_alone = None
        found = {name: [values[-1], float(counts.get(name, examples))] for name, values in own.items() if examples}
        self._held[mode].append({} if is_elsewhere else found)

    @contextlib.contextmanager
    def dropped(self) -> Iterator[None]:
        """Forget the metrics that TRL computes in this part of an `of_batch` block for training."""
        if self._counts is None:
            yield
            return
        trainer = self._trainer
        metrics = trainer._metrics["train"]
        tokens = trainer._total_train_tokens
        trainer._metrics["train"] = defaultdict(list)
        try:
            yield
        finally:
            trainer._metrics["train"] = metrics
            trainer._total_train_tokens = tokens

    def flush(self, mode: str) -> None:
        """Hand the metrics of all workers to TRL. All must call this together."""
        if not self._held[mode]:
            return
        trainer = self._trainer
        held = self._held[mode]
        self._held[mode] = []
        if self._lockstep.worker.job.machines > 1:
            held = [next(filter(None, own), {}) for own in zip(*self._lockstep.loop.from_all_ranks(held), strict=True)]
        is_alone = self._lockstep.world == 1
        by_worker = [held] if is_alone else self._lockstep.gather_state("TRL's metrics", held).values()
        # In training, the workers' batches together are one process's. In an evaluation, each of them is.
        groups = zip(*by_worker, strict=True) if mode == "train" else zip(itertools.chain(*by_worker))
        for group in groups:
            for name in dict.fromkeys(name for batch in group for name in batch):
                values, weights = zip(*(batch[name] for batch in group if name in batch), strict=True)
                if name == TOKENS:
                    trainer._total_train_tokens += sum(values)
                    trainer._metrics[mode][name] = [trainer._total_train_tokens]
                else:
                    total = sum(value * weight for value, weight in zip(values, weights, strict=True))
                    trainer._metrics[mode][name].append(total / (sum(weights) or 1))


def has_library_loss(trainer: Any) -> bool:
    """Return whether the loss is computed by code whose only other effects are the metrics that are deferred here."""
    return _loss_module(trainer) is not None


def has_library_steps(trainer: Any) -> bool:
    """Return whether the code around the loss is the libraries' own."""
    methods = [getattr(trainer, name) for name in STEP_HELPERS if hasattr(trainer, name)]
    packages = {getattr(each, "__module__", "").partition(".")[0] for each in (*methods, trainer.accelerator.backward)}
    return packages <= {"transformers", "trl", "paceline"}


def _counts_of(trainer: Any) -> Callable[[Mapping[str, Any]], dict[str, Any]] | None:
    return COUNTS.get(_loss_module(trainer) or "")


def _loss_module(trainer: Any) -> str | None:
    """Return the module of the class that computes the loss, unless it is unknown, or code of the script takes part."""
    if trainer.compute_loss_func is not None:
        return None
    for owner in (trainer, *type(trainer).__mro__):
        if owner is not trainer and owner.__module__ in (*COUNTS, "transformers.trainer"):
            # The DPOTrainer of older TRL versions stores its metrics elsewhere.
            return None if hasattr(trainer, "_stored_metrics") else str(owner.__module__)
        is_known = owner is not trainer and owner.__module__.startswith(("paceline.", "transformers.trainer_seq2seq"))
        if LOSS_METHODS & vars(owner).keys() and not is_known:
            return None
    return None
