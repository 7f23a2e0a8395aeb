"""Leave a run, and write its final weights."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

from paceline.errors import PacelineError
from paceline.exchange.client.run_files import RunFolder
from paceline.protocol import messages as m
from paceline.train.context import WorkerContext
from paceline.train.step import Stepper


def leave(context: WorkerContext, stepper: Stepper, failed: PacelineError | None, early: bool) -> bool:
    """See `Worker.finish`."""
    if failed is None and not (early or context.in_flight.stopped):
        context.state.check_resumed()
        stepper.loader_check.on_finish()
    if failed is None and context.model is not None:
        stepper.flush()
    context.meter.set_activity("finished", stepper.count)
    context.state.wait_for_write()
    message = m.Finished(early) if failed is None else m.Failed(type(failed).__name__, failed.what, failed.fix)
    return context.client.run(context.client.protocol.finish(message)).save


def save_final_weights(
    context: WorkerContext, folder: RunFolder, write: Callable[[Path, Mapping[str, str], bool], None]
) -> None:
    """Write the weights to the run folder with `write(path, archived, upload)`, and tell the coordinator."""
    client = context.client

    def save() -> None:
        with folder.atomic_path("model.safetensors", rejoin=False) as file:
            write(file, folder.archived, not folder.is_local)
        client.send(m.WeightsSaved())
        if client.reconnect_s:
            client.wait_for(m.Goodbye)

    while not client.try_or_rejoin(save):  # The coordinator cancels a save when the link drops, so finish again.
        if not client.run(client.protocol.finish(m.Finished(False))).save:
            return
