"""Record over which steps an optimizer's settings were constant, for `protocol/agreement/settings.py` to compare."""

from collections import deque
from collections.abc import Collection, Iterator
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from paceline.model.describe import is_standard
from paceline.model.tensor_hashes import digest_of
from paceline.protocol import messages as m
from paceline.protocol.agreement.schedule import check_number
from paceline.protocol.agreement.settings import EDIT, MODE, STEP_COUNT
from paceline.train.context import WorkerContext
from paceline.train.optim.accumulation import Window
from paceline.train.resume import object_registry
from paceline.train.scheduler_pace import pace
from paceline.utils.torch_private import BatchNormBase, DropoutBase

COMMON_KEYS = ("lr", "weight_decay", "momentum", "betas", "eps")
"""A custom optimizer may keep its statistics under the other keys of a param group."""
UNCOMPARED_KEYS = ("params", "param_names", "foreach", "fused", "capturable")
MODE_LAYERS = (DropoutBase, BatchNormBase)

MAX_ENDED = 8
"""A report holds at most this many spans that have ended since the previous one."""
UNEVEN_BATCHES = 8
"""Once workers have taken unequal shares of an epoch, their schedulers may be this many batches apart."""


class SettingsRecorder:
    """Watches one optimizer's hyperparameters, clipping limits and schedulers, and the model's mode and edits.

    Reports wait in the client for its next message to the coordinator.
    """

    def __init__(
        self, context: WorkerContext, model: nn.Module, optimizer: Optimizer, index: int, window: Window
    ) -> None:
        self._context = context
        self._optimizer = optimizer
        self._index = index
        self._window = window
        owner = f"optimizer {index}" if index else "the optimizer"
        groups = optimizer.param_groups
        self._keys = {
            (number, key): f"{key} of {f'param group {number} of ' if groups[1:] else ''}{owner}"
            for number, group in enumerate(groups)
            for key in group
            if key in COMMON_KEYS or (is_standard(optimizer) and key not in UNCOMPARED_KEYS)
        }
        self._tensor_keys = [(number, key) for number, key in self._keys if isinstance(groups[number][key], Tensor)]
        """Reading these waits for the device, so only reports do."""
        self._plain_keys = [each for each in self._keys if each not in self._tensor_keys]
        layer_name = next((name for name, each in model.named_modules() if isinstance(each, MODE_LAYERS)), None)
        self._layer = None if layer_name is None else model.get_submodule(layer_name)
        others = [f"clipping norm of {owner}", f"clipping value of {owner}", f"{MODE} of layer {layer_name}"]
        self._names = [*(self._keys[each] for each in self._plain_keys), *others]
        self._owner = owner
        self._values: list[Any] = []
        self._since: list[m.Clocks] = []
        self._was_steady = [False] * len(self._names)
        self._last: m.Clocks = (0, 0, 0.0)
        self._ended: deque[m.Span] = deque(maxlen=MAX_ENDED)
        self._number = -1
        self._edited: Collection[str] = ()
        """The parameters that the script edited before the previous step, if this one is reported."""

    def on_step(self, is_shared: bool) -> None:
        """Record the settings of the step that is about to be exchanged. It `is_shared` if it averages all workers."""
        context = self._context
        window = self._window
        groups = self._optimizer.param_groups
        steps = context.exchange.steps[self._index]
        now = steps, context.exchange.version, context.epoch + pace.position / (pace.share + 1)
        values = [groups[number].get(key) for number, key in self._plain_keys]
        values += window.max_norm, window.max_value, self._layer is not None and self._layer.training
        if not self._values:
            self._since = [now] * len(values)
        elif values != self._values:
            self._end_changed(values, now)
        self._values = values
        self._last = now
        is_due = (number := check_number(steps)) > self._number
        is_next = check_number(steps + 1) > number
        edited = context.exchange.edited_parameters() if is_shared and (is_due or is_next) else {}
        if is_due:
            self._number = number
            # One edit, such as a new random head, applies once. Repeated ones, as in a forward pass, must be equal.
            repeated = {f"{EDIT} of {name}": digest_of(each) for name, each in edited.items() if name in self._edited}
            self._report(dict(self._read_now()) | repeated)
        self._edited = edited.keys()

    def _end_changed(self, values: list[Any], now: m.Clocks) -> None:
        """A value that changes at every step is compared only at the steps of reports."""
        for index, old in enumerate(self._values):
            if old is not values[index] and old != values[index]:
                is_steady = self._since[index] is not self._last
                if is_steady or self._was_steady[index]:
                    self._ended.append(self._span({self._names[index]: old}, self._since[index]))
                self._since[index] = now
                self._was_steady[index] = is_steady

    def _read_now(self) -> Iterator[tuple[str, Any]]:
        for number, key in self._tensor_keys:
            yield self._keys[number, key], self._optimizer.param_groups[number].get(key)
        for name, each in object_registry.find([self._optimizer]).items():
            if isinstance(count := getattr(each, "last_epoch", None), int):
                yield f"{STEP_COUNT} of {name.removesuffix(' 0')} of {self._owner}", count

    def finish(self) -> None:
        """Report the steps since the last report, because this worker will make no more with the optimizer."""
        if self._values:
            self._report({})

    def _report(self, at_last_step: dict[str, Any]) -> None:
        by_start: dict[m.Clocks, dict[str, Any]] = {}
        for name, value, since in zip(self._names, self._values, self._since, strict=True):
            by_start.setdefault(since, {})[name] = value
        by_start.setdefault(self._last, {}).update(at_last_step)
        spans = [self._span(values, since) for since, values in by_start.items() if values]
        self._context.client.spans += [*self._ended, *spans]
        self._ended.clear()

    def _span(self, values: dict[str, Any], first: m.Clocks) -> m.Span:
        margin = min(0.5, UNEVEN_BATCHES / (pace.share + 1)) if pace.was_uneven else 0.0
        last = self._last
        plain = {name: _plain(value) for name, value in values.items()}
        return m.Span(plain, (first[0], first[1], first[2] + margin), (last[0], last[1], last[2] - margin))


def _plain(value: Any) -> Any:
    """Return what can be sent of a value. Other objects become None, and so never differ."""
    if type(value) in (bool, int, float, str):
        return value
    if isinstance(value, list | tuple):
        return list(map(_plain, value))
    return _plain(value.item()) if getattr(value, "ndim", None) == 0 else None
