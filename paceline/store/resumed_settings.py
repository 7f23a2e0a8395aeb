"""Compare the settings of a resumed run with the saved ones."""

import re
from collections.abc import Iterator, Sequence

from paceline.errors import ACCEPT_FIX, JobError
from paceline.job import Job, shown

SHAPING_RESULTS = ("seed", "accumulate", "batch_size", "precision", "when", "delay", "mix", "merge", "on_nan")
"""The settings that change what is trained, and with which a checkpoint resumes all the same.

A codec is none of them, because the run only becomes exact without it.
"""

LENGTH = re.compile(r"(.*\.)?-*((num|n|max|total)[-_]?)?(train(ing)?[-_])?(epochs?|steps|iters|iterations)")
"""The options that say how long to train. A larger number only continues the run."""

RESUMING = re.compile(r"-*(resume|continue|accept[-_]changes)")
"""A script that calls `launch` itself needs such options to resume at all."""

POSITIONAL = ""


def check(saved: Job, now: Job) -> None:
    """Raise JobError if the run would continue with other settings than the user has asked for."""
    if not now.accept_changes and (found := changes(saved, now)):
        raise JobError(f"the run would resume {', '.join(found)}", f"give what it was saved with. {ACCEPT_FIX}")


def changes(saved: Job, now: Job) -> list[str]:
    """Return the saved settings that a default would replace, and the differences in the program's arguments.

    A key that is given a new value is no finding, because naming it says that it is meant.

    >>> changes(Job(seed=3, args={"lr": 0.1, "epochs": 1}), Job(args={"epochs": 2}))
    ['without seed = 3', 'without args.lr']
    """
    default = Job()
    found = [
        f"without {key} = {shown(getattr(saved, key))}"
        for key in SHAPING_RESULTS
        if getattr(saved, key) != getattr(now, key) == getattr(default, key)
    ]
    found += [f"without args.{name}" for name in saved.args if name not in now.args]
    if now.script or now.command:  # Otherwise each worker has a command line of its own.
        before = _options(_words(saved))
        after = _options(_words(now))
        if not now.command:
            # A script that calls `launch` passes on its whole command line, which also tells it what to resume.
            before.pop(POSITIONAL, None)
            after = {name: values for name, values in after.items() if name in before}
        found += _changed_arguments(before, after)
    return found


def _words(job: Job) -> list[str]:
    """Return the command line without the interpreter, which has several names."""
    has_interpreter = bool(job.command) and job.command[0].rpartition("/")[2].startswith("python")
    return [*job.command[has_interpreter:], *job.argv]


def _changed_arguments(saved: dict[str, list[str]], now: dict[str, list[str]]) -> Iterator[str]:
    """Describe the differences by the options' names. Their values stay out of the log, because they may be secrets.

    >>> saved = _options(["--lr", "0.1", "--epochs=1", "model.width=8"])
    >>> list(_changed_arguments(saved, _options(["--epochs", "2", "--lr=1"])))
    ['with another value of --lr', 'without the argument model.width']
    """
    for name in saved | now:
        if saved.get(name) == now.get(name) or RESUMING.fullmatch(name):
            continue
        if name == POSITIONAL:
            yield "with other positional arguments"
        elif name not in now:
            yield f"without the argument {name}"
        elif name not in saved:
            yield f"with the new argument {name}"
        elif not (LENGTH.fullmatch(name) and _is_larger(now[name], saved[name])):
            yield f"with another value of {name}"


def _options(words: Sequence[str]) -> dict[str, list[str]]:
    """Return the values of each option, which are the words up to the next one."""
    options: dict[str, list[str]] = {}
    current = POSITIONAL
    for word in words:
        name, equals, value = word.partition("=")
        if equals:
            options.setdefault(name, []).append(value)
        elif word.startswith("-") and word.lstrip("-")[:1].isalpha():
            current = word
            options.setdefault(current, [])
        else:
            options.setdefault(current, []).append(word)
    return options


def _is_larger(now: list[str], saved: list[str]) -> bool:
    try:
        return now[1:] == saved[1:] and float(now[0]) >= float(saved[0])
    except ValueError, IndexError:
        return False
