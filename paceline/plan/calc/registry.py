"""Registry of `paceline calc` calculations.

A calculation is a generator decorated with `@entry`. It yields a `Line` per result and a string per remark. Its
parameters become flags: annotations give their units and `input_help` their help. Its docstring is the command's help.
"""

import inspect
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from paceline.costs.units import Quantity, checked
from paceline.errors import JobError, nearest
from paceline.plan.calc.input_help import INPUT_HELP


@dataclass(frozen=True)
class Line:
    """One result. `formula` is symbolic, and `put_in` is the formula with the values substituted."""

    name: str
    formula: str
    put_in: str
    value: Quantity


@dataclass(frozen=True)
class Entry:
    """One calculation. `leaves_out` lists ignored effects; `needs` maps an input to another that it requires."""

    name: str
    function: Callable[..., Iterator[Line | str]]
    source: str
    leaves_out: str
    needs: Mapping[str, str] = field(default_factory=dict)

    @property
    def summary(self) -> str:
        return (inspect.getdoc(self.function) or "").split("\n\n")[0].replace("\n", " ")

    def input_help(self, name: str) -> str:
        return INPUT_HELP.get(f"{self.name}.{name}") or INPUT_HELP[name]

    def inputs(self, **given: Any) -> dict[str, Any]:
        """Return the given inputs plus the defaults that affect the result."""
        found = {}
        for name, parameter in inspect.signature(self.function).parameters.items():
            if name in given:
                found[name] = given[name]
            elif parameter.default is not None and self.needs.get(name, name) in {name, *given}:
                found[name] = parameter.default
        return found

    def run(self, **given: Any) -> Answer:
        """Run the calculation, parsing string inputs by their unit. Raises UnitError or JobError."""
        function = checked(self.function)
        signature = inspect.signature(self.function)
        for name in given:
            if name not in signature.parameters:
                raise JobError(f"calc {self.name} has no input {name!r}", nearest(name, list(signature.parameters)))
        for name, parameter in signature.parameters.items():
            if parameter.default is parameter.empty and name not in given:
                raise JobError(
                    f"calc {self.name} needs --{name.replace('_', '-')}", f"see `paceline calc {self.name} --help`"
                )
        for name, other in self.needs.items():
            if name in given and other not in given:
                flag, missing = (f"--{key.replace('_', '-')}" for key in (name, other))
                raise JobError(f"calc {self.name}: {flag} has no effect without {missing}", f"give {missing} too")
        found = tuple(function(**given))
        lines = tuple(item for item in found if isinstance(item, Line))
        return Answer(self, lines, tuple(item for item in found if isinstance(item, str)))


@dataclass(frozen=True)
class Answer:
    """The results of a calculation, indexed by name."""

    entry: Entry
    lines: tuple[Line, ...]
    remarks: tuple[str, ...] = ()

    def __getitem__(self, name: str) -> Quantity:
        return next(line.value for line in self.lines if line.name == name)


ENTRIES: dict[str, Entry] = {}


def entry[F: Callable[..., Iterator[Line | str]]](
    *, source: str, leaves_out: str, name: str = "", needs: Mapping[str, str] | None = None
) -> Callable[[F], F]:
    """Register a calculation under `name`, which defaults to the function's name with hyphens."""

    def add(function: F) -> F:
        called = name or function.__name__.strip("_").replace("_", "-")
        ENTRIES[called] = Entry(called, function, source, leaves_out, needs or {})
        return function

    return add
