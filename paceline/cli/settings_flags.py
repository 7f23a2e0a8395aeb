"""Tell job settings from a command's own flags, before the command line is parsed."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence

from paceline.errors import JobError

OWN_FLAGS = {
    "train": ["--set", "--resume", "--json", "--help", "-h"],
    "serve": ["--set", "--resume", "--new-invitation", "--json", "--help", "-h"],
    "check": ["--set", "--steps", "--json", "--help", "-h"],
    "compare": ["--set", "--json", "--when", "--preset", "--grid", "--baseline", "--seeds", "--target", "--help", "-h"],
}


def _with_recompute_value(argv: Sequence[str]) -> list[str]:
    """Let `--recompute` stand alone, before another flag or the target."""
    words = list(argv)
    for at in range(words.index("--") if "--" in words else len(words)):
        if words[at] == "--recompute" and not re.fullmatch(r"-?[\d.]+|\w+", "".join(words[at + 1 : at + 2])):
            words[at] += "=true"
    return words


def settings_as_sets(argv: Sequence[str]) -> list[str]:
    """Rewrite job settings among the flags as `--set path=value`. Arguments after `--` become `argv`.

    >>> settings_as_sets(["train", "a.py:fit", "--workers", "4", "--when.slack=2", "--json"])
    ['train', 'a.py:fit', '--set', 'workers=4', '--set', 'when.slack=2', '--json']
    >>> settings_as_sets(["train", "a.py:fit", "--", "--lr", "0.5"])
    ['train', 'a.py:fit', '--set', 'argv=["--lr", "0.5"]']
    """
    if "federate" in argv[:1] and "--" in argv:
        return [*argv[: (end := argv.index("--"))], f"--argv={json.dumps(argv[end + 1 :])}"]
    own = OWN_FLAGS.get(argv[0] if argv else "")
    if own is None:
        return list(argv)
    out: list[str] = []
    rest = iter(_with_recompute_value(argv))
    for word in rest:
        if word == "--":
            return [*out, "--set", f"argv={json.dumps([*rest], ensure_ascii=False)}"]
        flag, equals, value = word.partition("=")
        if not flag.startswith("--") or flag in own:
            out.append(word)
            if flag in own and flag not in ("--json", "--help", "--baseline", "--new-invitation") and not equals:
                out.extend([value] if (value := next(rest, "")) else [])
            continue
        path = flag[2:].replace("-", "_")
        if path in ("no_patch_torch", "no_autotune", "no_recompute") and not equals:
            path, value = path.removeprefix("no_"), "false"
        elif not equals:
            value = next(rest, "")
            if not value or value.startswith("--"):
                raise JobError(f"{flag} has no value", f"write it as {flag} VALUE")
        out += ["--set", f"{path}={value}"]
    return out
