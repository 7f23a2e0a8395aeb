"""Audit the latest passes before their weights are saved, because the scheduled audits may have ended long before."""

import contextlib
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import nn


class CallModes(NamedTuple):
    """The modes in which a training pass has run. The script may have called `eval()` since."""

    modules: Sequence[nn.Module]
    are_training: Sequence[int]
    device_type: str
    autocast_dtype: torch.dtype
    has_autocast: bool

    @staticmethod
    def of(modules: Sequence[nn.Module], are_training: Sequence[int], device: torch.device) -> CallModes:
        """Add the current autocast settings to the modules' `training` flags."""
        kind = device.type
        return CallModes(modules, are_training, kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind))

    @contextlib.contextmanager
    def restored(self) -> Iterator[None]:
        """Return to these modes for a while."""
        current = [each.training for each in self.modules]
        self._set_flags(self.are_training)
        try:
            with (
                torch.inference_mode(False),
                torch.enable_grad(),
                torch.autocast(self.device_type, self.autocast_dtype, self.has_autocast),
            ):
                yield
        finally:
            self._set_flags(current)

    def _set_flags(self, flags: Sequence[int]) -> None:
        for module, flag in zip(self.modules, flags, strict=True):
            vars(module)["training"] = bool(flag)


class ClosingAudits:
    """For each kind of call whose latest training pass had no audit, a function that makes up for it.

    All ranks keep the same kinds, and call `run` together.

    Attributes:
        may_run: Returns whether the model is between its passes, and has all its ranks.
        pay_for: Returns a scope that counts the audits' time, or None on all ranks if they have taken too much.
        catch_up: Brings any updates that are still on their way into the weights. Its argument is `is_last_chance`.
    """

    def __init__(self) -> None:
        self.may_run: Callable[[], bool] = lambda: True
        self.pay_for: Callable[[], contextlib.AbstractContextManager[None] | None] = contextlib.nullcontext
        self.catch_up: Callable[[bool], None] = lambda _: None
        self._audits: dict[Hashable, tuple[CallModes, Callable[[], None]]] = {}
        self._is_postponed = False
        """Whether the time has been refused since the latest pass."""

    @property
    def are_pending(self) -> bool:
        """Whether `run` has any audit to make."""
        return bool(self._audits)

    def keep(self, kind: Hashable, modes: CallModes, audit: Callable[[], None]) -> None:
        """Note a pass without an audit, in place of the previous one of its kind."""
        self._audits[kind] = modes, audit
        self._is_postponed = False

    def drop(self, kind: Hashable) -> None:
        """Forget a kind's pass, because a later one has had its audit."""
        self._audits.pop(kind, None)

    def clear(self) -> None:
        """Forget all passes, because the weights have left the places where these need them."""
        self._audits.clear()

    def run(self, is_last_chance: bool = False) -> None:
        """Make the audits if the time allows, and in any case if this `is_last_chance`.

        Raises:
            CheckFailed: Earlier updates are suspect.
        """
        if not self.may_run():
            return
        self.catch_up(is_last_chance)
        if not self._audits or (self._is_postponed and not is_last_chance):
            return
        timing = contextlib.nullcontext() if is_last_chance else self.pay_for()
        if timing is None:
            self._is_postponed = True
            return
        audits = self._audits
        self._audits = {}
        with timing:
            for modes, audit in audits.values():
                with modes.restored():
                    audit()
