"""Verify that a simulation has the partitions with which it was started.

`partitions.by_default` redraws the lists that `dirichlet` has returned, but cannot reach a copy, such as `x[rows]`.
"""

from typing import Any

from paceline.errors import DataError
from paceline.federated import partitions
from paceline.federated.run_folder import EVENTS, RunFolder
from paceline.store.events import event_types as ev
from paceline.store.events.reader import replay
from paceline.utils.log import notice


def guard(folder: RunFolder, names: list[str]) -> None:
    """Make a client's first update raise DataError, if its weight shows that it has come from other partitions."""
    splits = [each for each in partitions.recent if len(each.lists) == len(names)]
    if folder.settings.dirichlet != "sequential" or not splits:
        return
    stored: dict[str, float] = {}
    for event in replay(folder.path / EVENTS, ev.ClientUpdate):
        if event.weight is not None and not folder.settings.uniform:
            stored.setdefault(event.client, event.weight)
    sizes = (dict(zip(names, map(len, each.sequential), strict=True)) for each in splits)
    if not any(_are_proportional(stored, each) for each in sizes):
        notice(partitions.REDRAWN)
        return

    def compare(kind: str, event: dict[str, Any]) -> None:
        if (
            kind == "update"
            and "weight" in event
            and (was := stored.pop(event["client"], None)) not in (None, event["weight"])
        ):
            what = f"client {event['client']} has {event['weight']:g} examples, but {was:g} in the stored run"
            raise DataError(f"{what}, whose partitions were drawn by another method", partitions.NAME_THE_METHOD)

    folder.listeners.append(compare)


def _are_proportional(weights: dict[str, float], sizes: dict[str, int]) -> bool:
    """Return whether the weights are one share of the sizes, as after a train/test split, to within rounding."""
    if len(set(weights.values())) < 2 or not (total := sum(sizes.get(name, 0) for name in weights)):
        return False
    share = sum(weights.values()) / total
    return all(abs(weight - share * sizes.get(name, 0)) <= 1 for name, weight in weights.items())
