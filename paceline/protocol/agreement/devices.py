"""Find workers that compete for one accelerator although they could use another."""

from collections.abc import Collection, Mapping

from paceline.protocol import messages as m
from paceline.protocol.actions import Action, LogEvent, broadcast


def warn_of_sharing(registered: Mapping[int, m.Register], arrived: Collection[int]) -> list[Action]:
    """Warn once if a worker that has just `arrived` shares its device, although it sees one that no worker uses."""
    devices = {rank: each.devices for rank, each in sorted(registered.items()) if each.devices is not None}
    busy = {name for each in devices.values() for name in each.used}
    for rank in sorted(devices.keys() & set(arrived), reverse=True):
        own = devices[rank]
        free = [index for index, name in enumerate(own.visible) if name not in busy]
        shared = ((other, name) for other in devices for name in own.used if name in devices[other].used)
        if free and (found := next((each for each in shared if each[0] != rank), None)):
            pair = sorted([rank, found[0]])
            text = (
                f"workers {pair[0]} and {pair[1]} both have their model on {own.kind}:{own.visible.index(found[1])}, "
                f"while no worker uses {own.kind}:{free[0]}; move the model and the batches to worker.device, and "
                "give each container its own GPUs"
            )
            return [LogEvent("mismatch", {"text": text}), *broadcast(pair, m.Mismatch(text))]
    return []
