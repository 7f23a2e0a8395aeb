"""Spare Trainer's call of `model.train()` in each pass, which takes a tenth of a pass that Python bounds."""

import contextlib
import time
from collections.abc import Iterator
from operator import attrgetter

from torch import nn

from paceline.model.passes.known_code import may_read_mode


class TrainingMode:
    """Knows without a walk whether `model.train()` would change anything. Create it anew if the model has changed.

    Attributes:
        call_s: The time that such a call takes, or 0 if it is never spared.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        modules = list(model.modules())
        self._mode_readers = [model, *filter(may_read_mode, modules)]
        # A script's own `train` may do more than set flags.
        packages = {getattr(each.train, "__module__", "").partition(".")[0] for each in modules}
        self._is_ordinary = packages <= {"torch", "transformers"} and "train" not in vars(model)
        self.call_s = 0.0
        if self._is_ordinary:
            began_s = time.perf_counter()
            model.train()
            self.call_s = time.perf_counter() - began_s

    @property
    def is_set(self) -> bool:
        return self._is_ordinary and all(map(attrgetter("training"), self._mode_readers))

    @contextlib.contextmanager
    def sparing_next_call(self) -> Iterator[None]:
        """Let the first call of `model.train()` in this block return at once, if it would change nothing."""
        attributes = vars(self._model)

        def train(mode: bool = True) -> nn.Module:
            del attributes["train"]
            return self._model if mode else self._model.train(mode)

        if self.is_set:
            attributes["train"] = train
        try:
            yield
        finally:
            if attributes.get("train") is train:
                del attributes["train"]
