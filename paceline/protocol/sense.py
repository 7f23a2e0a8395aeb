"""Whether a worker can have meant what it says: who has the token may say anything. What makes no sense ends the link
over which it came, before it has touched anything. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence

from paceline.errors import FrameError
from paceline.protocol import messages as m
from paceline.state.spec import EVERY


def check(message: m.Message, versions: Sequence[int]) -> None:
    """Raise FrameError for what no worker says where the model's parts are at these `versions`."""
    if problem := _problem(message, versions):
        raise FrameError(f"{type(message).__name__} with {problem}", "use one release everywhere")


def _problem(message: m.Message, versions: Sequence[int]) -> str:
    match message:
        case m.Register(link=m.LinkSpeed(rate, seconds)) if not (0 < rate < math.inf and 0 <= seconds < math.inf):
            return f"a link of {rate} bytes/s and {seconds} s"
        case m.Timing(steps, busy, blocked) if not (steps > 0 and 0 < busy < math.inf and 0 <= blocked < math.inf):
            return f"{steps} steps in {busy} + {blocked} s"
        case m.Register():
            return _of_register(message)
        case m.Take(epoch) | m.Leave(epoch) | m.Order(epoch) if epoch < 0:
            return f"epoch {epoch}"
        case m.Announce(part=part) | m.Begun(part=part) | m.Awaited(part) if not 0 <= part < len(versions):
            return f"part {part} of {len(versions)}"
        case m.Announce() if not 0 <= message.weight < math.inf:
            return f"weight {message.weight}"
        case m.CutSaved(parts=parts) if any("/" in part.file for part in parts):
            return "files that are not in the cut's folder"
        case m.Announce() | m.Awaited() if message.version > versions[message.part]:
            return f"version {message.version}, which is yet to come"
    return ""


def _of_register(register: m.Register) -> str:
    spec, data = register.spec, register.data
    if data.batch < 1 or data.examples < 0:
        return f"batches of {data.batch} of {data.examples} examples"
    parts = range(len(spec.optimizers))
    places = [(tensor.name, tensor.part) for tensor in spec.tensors]
    places += [(table.name, table.part) for table in spec.tables]
    places += [(buffer.name, buffer.part) for buffer in spec.buffers if buffer.part != EVERY]
    shapes = [(tensor.name, tensor.shape) for tensor in spec.tensors]
    shapes += [(buffer.name, buffer.shape) for buffer in spec.buffers]
    wrong = [f"{name} in part {part} of {len(parts)}" for name, part in places if part not in parts]
    wrong += [f"{name} of shape {shape}" for name, shape in shapes if min(shape, default=0) < 0]
    return wrong[0] if wrong else ""
