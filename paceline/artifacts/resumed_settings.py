"""Compare the settings of a resumed run with the saved ones."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from paceline.job import Job, shown

SHAPING_RESULTS = (
    "seed", "accumulate", "batch_size", "precision", "when", "delay", "mix", "merge", "codec", "codec_down", "on_nan",
)  # fmt: skip
"""The settings that change what is trained, and with which a checkpoint resumes all the same."""


def dropped(saved: Job, now: Job) -> list[str]:
    """Return the saved settings that the resumed run lacks, so that a default takes their place.

    >>> dropped(Job(seed=3, args={"lr": 0.1, "epochs": 1}), Job(args={"epochs": 2}))
    ['seed = 3', 'args.lr']
    """
    default = Job()
    found = [
        f"{key} = {shown(getattr(saved, key))}"
        for key in SHAPING_RESULTS
        if getattr(saved, key) != getattr(now, key) == getattr(default, key)
    ]
    found += [f"args.{name}" for name in saved.args if name not in now.args]
    if now.script or now.command:  # Otherwise each worker has a command line of its own.
        found += _dropped_arguments([*saved.command[1:], *saved.argv], [*now.command[1:], *now.argv])
    return found


def _dropped_arguments(saved: Sequence[str], now: Sequence[str]) -> Iterator[str]:
    """Yield the names of missing options. Their values stay out of the log, because they may be secrets.

    >>> list(_dropped_arguments(["--lr", "0.1", "--epochs=1", "model.width=8"], ["--epochs", "2"]))
    ['the argument --lr', 'the argument model.width']
    """
    names = [name for name in _option_names(saved) if name not in _option_names(now)]
    yield from (f"the argument {name}" for name in names)
    if not names and len(_values(now)) < len(_values(saved)):
        yield "a positional argument"


def _option_names(words: Sequence[str]) -> list[str]:
    return [word.partition("=")[0] for word in words if _is_flag(word) or "=" in word]


def _values(words: Sequence[str]) -> list[str]:
    return [word for word in words if not _is_flag(word) or "=" in word]


def _is_flag(word: str) -> bool:
    return word.startswith("-") and word.lstrip("-")[:1].isalpha()
