"""Keep a Trainer from putting a whole model, or its whole optimizer state, on a device before it is split."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from paceline.train.lockstep import Lockstep, waiting_blocks

if TYPE_CHECKING:
    from transformers import Trainer as Base
else:
    Base = object  # The mixin must come before every class of the user's hierarchy.


class TrainerPlacement(Base):
    """The overrides for devices. The model is split only when training begins."""

    _lockstep: Lockstep
    _stop_watching: Callable[[], None] | None = None

    @property
    def _awaits_split(self) -> bool:
        return self._lockstep.worker.job.parallel.ranks > 1 and not self._lockstep.is_prepared

    def _move_model_to_device(self, model: nn.Module, device: torch.device) -> None:
        if self._awaits_split and device.type != "cpu" and getattr(model, "hf_device_map", None) is None:
            job = self._lockstep.worker.job
            has_stages = job.machines > 1 and not (job.chooses_split or job.parallel.turns or job.parallel.shares)
            is_large = waiting_blocks.hold_back_if_large(model, device)
            if has_stages and not is_large:
                with waiting_blocks.held_back_until_used(model, device) as self._stop_watching:
                    super()._move_model_to_device(model, device)
                return
        super()._move_model_to_device(model, device)

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> Any:
        if self._stop_watching is not None:
            self._stop_watching()
        return super()._inner_training_loop(*args, **kwargs)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        with contextlib.ExitStack() as stack:
            if checkpoint is not None and self._awaits_split:
                optimizer: Any = getattr(self.optimizer, "optimizer", self.optimizer)
                stack.enter_context(waiting_blocks.loading_state_on_host(optimizer))
            super()._load_optimizer_and_scheduler(checkpoint)
