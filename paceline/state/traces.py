"""Which tensors of a model a script has written to since they were received.

An in-place operation raises a tensor's version. A write through `parameter.data` does not: it raises the version of the
alias that `.data` made. So a parameter that is watched gives out aliases which share one version, kept here.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn

from paceline.state.tensors import same_bytes

_plain: Any = vars(torch._C.TensorBase)["data"]
"""PyTorch's own `.data`."""


class _Alias:
    """The alias of which all that a parameter's `.data` gives out are views, and how often `.data` was set: in
    `p.data += 1` it is set to the same memory."""

    def __init__(self, parameter: nn.Parameter) -> None:
        self.values: Tensor = _plain.__get__(parameter)
        self.sets = 0


_aliases: WeakValueDictionary[int, _Alias] = WeakValueDictionary()
"""Of each watched parameter, by identity."""

Trace = tuple[int, ...]
"""A tensor's identity or place in memory, its version, and that of its alias."""


WINDOW = 16_384
"""So many elements of a parameter are looked at in a step."""


class _Data:
    """`nn.Parameter.data`, as it is, but for those that are watched."""

    def __get__(self, parameter: nn.Parameter | None, owner: type | None = None) -> Any:
        if parameter is None:
            return self
        alias = _aliases.get(id(parameter))
        return _plain.__get__(parameter) if alias is None else alias.values.detach()

    def __set__(self, parameter: nn.Parameter, values: Tensor) -> None:
        _plain.__set__(parameter, values)
        if (alias := _aliases.get(id(parameter))) is not None:
            alias.sets += 1
            if alias.values.data_ptr() != parameter.data_ptr() or alias.values.shape != parameter.shape:
                alias.values = _plain.__get__(parameter)


class Traces:
    """Watches `parameters`, and the buffers that `buffers` find. `note` says that a tensor is as it was received."""

    def __init__(self, parameters: Sequence[nn.Parameter], buffers: Sequence[Callable[[], Tensor | None]]) -> None:
        if not isinstance(vars(nn.Parameter).get("data"), _Data):
            nn.Parameter.data = _Data()  # type: ignore[assignment]
        self._parameters = parameters
        self._buffers = buffers
        self._aliases = [_aliases.get(id(parameter)) or _Alias(parameter) for parameter in parameters]
        _aliases.update((id(p), alias) for p, alias in zip(parameters, self._aliases, strict=True))
        self._seen = [self.trace(i) for i in range(len(parameters))]
        self._seen_buffers = [self._trace_buffer(i) for i in range(len(buffers))]
        self._trained = [p for p in parameters if p.device.type == "cpu" and p.is_contiguous() and p.numel()]
        self._turn = 0
        self._window: tuple[nn.Parameter, int, Tensor] | None = None

    def note(self, index: int) -> None:
        self._seen[index] = self.trace(index)

    def note_buffer(self, index: int) -> None:
        self._seen_buffers[index] = self._trace_buffer(index)

    def noted(self, index: int) -> Trace:
        """Return the parameter's trace at the last `note`."""
        return self._seen[index]

    def changed(self, index: int) -> bool:
        """Whether the parameter was written to, or given other memory, since it was noted."""
        return self._seen[index] != self.trace(index)

    def look(self) -> None:
        """Remember some of the values, of the next parameter each time, to find out about writes without a trace."""
        if self._trained:
            parameter = self._trained[self._turn % len(self._trained)]
            start = WINDOW * (self._turn // len(self._trained)) % max(1, parameter.numel())
            self._turn += 1
            self._window = (parameter, start, _window(parameter, start).clone())

    def untraced(self) -> nn.Parameter | None:
        """A parameter that has changed without a trace: through NumPy, or through a `.data` that is older than this."""
        if self._window is None:
            return None
        parameter, start, values = self._window
        if any(self.changed(i) for i, other in enumerate(self._parameters) if other is parameter):
            return None
        return None if same_bytes(values, _window(parameter, start)) else parameter

    def changed_buffer(self, index: int) -> bool:
        return self._seen_buffers[index] != self._trace_buffer(index)

    def trace(self, index: int) -> Trace:
        """Return a value that changes with every tracked write to the parameter."""
        parameter = self._parameters[index]
        alias = self._aliases[index]
        return parameter.data_ptr(), parameter._version, alias.values._version, alias.sets

    def _trace_buffer(self, index: int) -> Trace:
        buffer = self._buffers[index]()
        return () if buffer is None else (id(buffer), buffer._version)


def _window(parameter: nn.Parameter, start: int) -> Tensor:
    return parameter.detach().view(-1)[start : start + WINDOW]
