"""Let all machines follow the first one's decisions to stop and to validate.

A callback may go by the clock, or act only in the main process. Lightning offers no hook that runs after all callbacks
and the module's own hooks, so the methods of its loops are wrapped.
"""

from collections.abc import Callable
from typing import Any

from paceline.train.lockstep import Lockstep


def follow_first_machine(trainer: Any, lockstep: Lockstep) -> None:
    """Take over that machine's `should_stop` after each batch, validation and epoch of a `fit`."""
    fit_loop = trainer.fit_loop
    epoch_loop = fit_loop.epoch_loop
    from_leader = lockstep.loop.from_leader

    def share_stop(result: Any) -> Any:
        trainer.should_stop = from_leader(bool(trainer.should_stop))
        return result

    _pass_result(epoch_loop, "advance", share_stop)
    _pass_result(epoch_loop.val_loop, "run", share_stop)
    _pass_result(fit_loop, "on_advance_end", share_stop)
    if trainer._val_check_time_interval is not None:
        _pass_result(epoch_loop, "_should_check_val_fx", from_leader)


def _pass_result(loop: Any, name: str, function: Callable[[Any], Any]) -> None:
    """Pass the result of a loop's method through `function`. That replaces the wrapper of an earlier `fit`."""
    method = getattr(type(loop), name)
    setattr(loop, name, lambda *args, **kwargs: function(method(loop, *args, **kwargs)))
