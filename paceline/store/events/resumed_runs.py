"""Roll the event logs back to the checkpoint that a run resumes from."""

import os
import re
import time
from pathlib import Path

import msgspec

from paceline.store.events.event_log import paths

TIMESTAMP = re.compile(rb'\{"t": ?([\d.e+]+)')


def rewind(folder: Path, number: int, saved_s: float) -> None:
    """Truncate each log but the launcher's at the checkpoint, and append a `resume` event with the downtime. `saved_s`
    is the checkpoint's Unix time, used if the logs lack it."""
    files = paths(folder)
    mark = re.compile(rb'"kind": ?"cut","cut":%d[,}]' % number)
    ends = {name: _find_end(path, mark, None) for name, path in files.items()}
    _, at_s = ends.get("server-0", (0, None))
    now_s = time.time()
    at_s = saved_s if at_s is None else at_s
    line = msgspec.json.encode({"t": now_s, "kind": "resume", "pause_s": now_s - at_s}) + b"\n"
    for name, path in files.items():
        if name != "launcher":
            end, own_s = ends[name]
            os.truncate(path, _find_end(path, mark, at_s)[0] if own_s is None else end)
        with path.open("ab") as file:
            file.write(line)


def clear(folder: Path) -> None:
    """Empty each log but the launcher's, for a run that starts from its beginning again."""
    for name, path in paths(folder).items():
        if name != "launcher":
            os.truncate(path, 0)


def _find_end(path: Path, mark: re.Pattern[bytes], until_s: float | None) -> tuple[int, float | None]:
    """Return the end offset and time of the last event matching `mark`, or the offset reached at `until_s`."""
    end = 0
    at_s = None
    offset = 0
    with path.open("rb") as file:
        for line in file:
            offset += len(line)
            begin = TIMESTAMP.match(line)
            if until_s is not None:
                if begin and float(begin[1]) > until_s:
                    break
                end = offset
            elif begin and mark.search(line):
                end = offset
                at_s = float(begin[1])
    return end, at_s
