"""Restore the position of learning-rate schedules, also if the script now defines them differently.

A scheduler's state dict mixes its position with its definition, such as its length and peak rate. Loading it would
bring back a length that was computed for another number of workers or epochs. A redefined schedule is therefore stepped
from its start to the run's position.
"""

import hashlib
import inspect
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from paceline.errors import ResumeError
from paceline.train.resume import object_registry
from paceline.train.scheduler_pace import pace
from paceline.utils.log import ignoring_errors, notice

NOT_DEFINING = {"last_epoch", "_step_count", "_last_lr", "T_cur", "T_i", "base_lrs"}
"""A scheduler's position, and the base rates, which `Hyperparameters` rescales."""

PLATEAU_POSITION = NOT_DEFINING | {"best", "num_bad_epochs", "cooldown_counter"}

SCHEDULED = ("lr", "initial_lr", "max_lr", "min_lr", "base_momentum", "max_momentum")
"""The keys that schedulers set up in param groups."""

PROBED_STEPS = [4**power for power in range(11)]
"""The steps at which a `LambdaLR`'s functions are compared."""


@dataclass(frozen=True, slots=True)
class Start:
    """An optimizer's schedule before training: by scheduler, a hash of its definition and its state."""

    definitions: dict[str, str]
    states: dict[str, Any]
    groups: list[dict[str, Any]]


class Schedules:
    """A component of the worker state. It is restored after the schedulers and the hyperparameters."""

    def __init__(self, optimizers: Sequence[Optimizer], accumulate: int) -> None:
        self._optimizers = optimizers
        self._accumulate = accumulate
        self._starts = [Start({}, {}, []) for _ in optimizers]
        self._prepared_lrs = [[float(group.get("lr") or 0) for group in each.param_groups] for each in optimizers]

    def record_definitions(self) -> None:
        """Note new schedulers before they advance."""
        for optimizer_index, optimizer in enumerate(self._optimizers):
            if (schedulers := _outermost(optimizer)).keys() - self._starts[optimizer_index].states.keys():
                groups = [{key: group[key] for key in SCHEDULED if key in group} for group in optimizer.param_groups]
                rates = [[group[key] for key in SCHEDULED[1:] if key in group] for group in groups]
                # A cycle has its own rates, so it must not be rescaled by the optimizer's.
                cycle = [rates, self._prepared_lrs[optimizer_index]] if any(len(each) > 1 for each in rates) else []
                definitions = {name: _digest([each, cycle]) for name, each in schedulers.items()}
                states = {name: _copied(each.state_dict()) for name, each in schedulers.items()}
                self._starts[optimizer_index] = Start(definitions, states, _copied(groups))

    def state_dict(self) -> dict[str, Any]:
        definitions = [start.definitions for start in self._starts]
        return {"definitions": definitions, "pace": pace.state_dict(object_registry.find(self._optimizers))}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        saved = state["pace"]
        pace.load_state_dict(saved, object_registry.find(self._optimizers))
        is_resized = bool(saved["share"] and pace.share) and saved["share"] != pace.share
        before = self._steps(saved["epoch"], saved["share"], saved["position"])
        now = self._steps(saved["epoch"], pace.share, pace.position)
        for optimizer, start, definitions in zip(self._optimizers, self._starts, state["definitions"], strict=True):
            schedulers = _outermost(optimizer)
            changed = {name for name, digest in start.definitions.items() if definitions.get(name, digest) != digest}
            targets = {name: _step_count(each) for name, each in schedulers.items()}
            for name, count in targets.items():
                if not (is_resized and before and (count > saved["epoch"] + 1 or count == before)):
                    continue  # it advances per epoch, or an epoch has as many steps as before
                if name in changed:
                    targets[name] = count * now // before
                else:
                    notice(
                        f"an epoch now has {pace.share} batches for each worker instead of {saved['share']}, but "
                        f"{name} is unchanged, and continues at step {count}. Compute its length from len() of the "
                        "prepared loader"
                    )
            if changed and all(map(_can_step, schedulers.values())):
                _restart(optimizer, start, targets)
                for name in sorted(changed & targets.keys()):
                    notice(f"{name} has new settings, and continues at step {targets[name]} of the new schedule")
            else:
                for name in sorted(changed & schedulers.keys()):
                    _take_new_settings(name, schedulers[name], start.states[name])

    def finish_epoch(self, epoch: int) -> None:
        """Advance the schedulers past an epoch whose closing code no worker has completed."""
        pace.finish_epoch()
        for optimizer in self._optimizers:
            schedulers = _outermost(optimizer).values()
            if epoch or not any(map(_step_count, schedulers)):  # otherwise an unused one may be a later phase
                for scheduler in schedulers:
                    if _step_count(scheduler) == epoch and _can_step(scheduler):
                        scheduler.step()

    def _steps(self, epoch: int, share: int, position: float) -> int:
        return epoch * -(-share // self._accumulate) + int(position) // self._accumulate


def _restart(optimizer: Optimizer, start: Start, targets: Mapping[str, int]) -> None:
    """Reset an optimizer's schedulers to the script's definition, and step each to its target."""
    for group, initial in zip(optimizer.param_groups, start.groups, strict=True):
        for key, value in initial.items():
            group[key] = group[key].copy_(value) if isinstance(group.get(key), Tensor) else value
    with pace.bypassed():
        for name, scheduler in _outermost(optimizer).items():
            scheduler.load_state_dict(_copied(start.states[name]))
            for _ in range(targets[name] - _step_count(scheduler)):
                scheduler.step()


def _take_new_settings(name: str, scheduler: Any, initial: Mapping[str, Any]) -> None:
    """Redefine a scheduler in a schedule that depends on metrics, and so cannot be stepped again.

    Raises:
        ResumeError: Its settings cannot be told from its position.
    """
    if not isinstance(scheduler, ReduceLROnPlateau):
        what = f"{name} has new settings, but its position cannot be computed, because the schedule depends on metrics"
        raise ResumeError(what, "resume with the settings that the run was saved with")
    vars(scheduler).update({key: _copied(value) for key, value in initial.items() if key not in PLATEAU_POSITION})


def _outermost(optimizer: Optimizer) -> dict[str, Any]:
    """Return the schedulers that the script steps itself, without the members of a sequence or chain."""
    found = {name: each for name, each in object_registry.find([optimizer]).items() if isinstance(each, LRScheduler)}
    members = {id(member) for each in found.values() for member in getattr(each, "_schedulers", ())}
    return {name: each for name, each in found.items() if id(each) not in members}


def _step_count(scheduler: Any) -> int:
    if hasattr(scheduler, "last_epoch"):
        return int(scheduler.last_epoch)
    return max(map(_step_count, getattr(scheduler, "_schedulers", ())), default=0)


def _can_step(scheduler: Any) -> bool:
    """Whether `step()` works without arguments."""
    try:
        inspect.signature(scheduler.step).bind()
    except TypeError:
        return False
    return True


def _copied(state: Any) -> Any:
    """Copy containers and tensors. A custom scheduler's state may also refer to objects such as the model."""
    if type(state) is dict:
        return {key: _copied(value) for key, value in state.items()}
    if type(state) is list:
        return [_copied(value) for value in state]
    return state.detach().clone() if isinstance(state, Tensor) else state


def _digest(thing: Any) -> str:
    return hashlib.blake2b(repr(list(_settings(thing))).encode(), digest_size=8).hexdigest()


def _settings(thing: Any, depth: int = 12) -> Iterator[str]:
    """Yield the numbers and strings that define a scheduler."""
    if isinstance(thing, str):
        yield thing
    elif isinstance(thing, int | float) or (isinstance(thing, Tensor) and thing.numel() == 1):
        yield f"{float(thing):.12g}"  # hosts may round the last digits differently
    elif isinstance(thing, LRScheduler):
        values = [value for name, value in sorted(vars(thing).items()) if name not in NOT_DEFINING]
        for function in getattr(thing, "lr_lambdas", ()):
            with ignoring_errors("probing a learning-rate schedule"):  # it may be undefined beyond its last step
                for step in PROBED_STEPS:
                    values.append(float(function(step)))
        yield from _settings(values, depth)
    elif depth and isinstance(thing, dict | list | tuple):
        for value in thing.items() if isinstance(thing, dict) else thing:
            yield from _settings(value, depth - 1)
