"""The help of `train` and `compare`: every setting, with what it can be and what it is by default."""

import dataclasses
import io
import re
from typing import Literal, get_args, get_origin, get_type_hints

import pytest
from rich.console import Console

from paceline import cli
from paceline.cli import settings_help
from paceline.cli.entry_point import OWN_FLAGS, settings_as_sets
from paceline.job import Job, job, with_sets
from paceline.policies import REGISTRY


def help_of(width: int) -> dict[str, str]:
    """What is said of each flag, on a terminal of some width."""
    out = io.StringIO()
    Console(file=out, width=width).print(settings_help.shown())
    assert max(map(len, out.getvalue().splitlines())) <= width
    text = " ".join(re.sub("[│╭╮╰╯─]", " ", out.getvalue()).split())
    flags = re.split(r"--([a-z-]+)(?=[ .])", text)
    return dict(zip(flags[1::2], flags[2::2], strict=True))


@pytest.mark.parametrize("width", [80, 140])
def test_the_defaults_shown_are_the_defaults(width: int) -> None:
    found = help_of(width)
    assert sorted(found) == sorted(field.name.replace("_", "-") for field in dataclasses.fields(Job))
    given = [(flag, re.search(r"\[default: ([^]]+)\]", text)) for flag, text in found.items()]
    sets = tuple(f"{flag.replace('-', '_')}={default[1]}" for flag, default in given if default)
    assert len(sets) > 15
    assert job(**with_sets({}, sets)) == Job()


def test_every_choice_is_shown() -> None:
    found = help_of(100)
    kinds = {name: get_args(kind) for name, kind in get_type_hints(Job).items() if get_origin(kind) is Literal}
    for name, choices in {**kinds, "when": tuple(REGISTRY)}.items():
        assert f"[choices: {', '.join(map(str, choices))}]" in found[name.replace("_", "-")]


@pytest.mark.parametrize("command", ["train", "compare"])
def test_help_ends_with_the_settings(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run([command, "--help"]) == 0
    assert "[default: bsp]" in " ".join(capsys.readouterr().out.split())


def test_the_help_of_run_begins_with_one_screen_of_everyday_flags(capsys, monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert cli.run(["run", "--help"]) == 0
    first_screen = "\n".join(capsys.readouterr().out.splitlines()[:24])
    flags = re.findall(r"^ *(--[a-z-]+) .*\. *$", first_screen, re.MULTILINE)
    settings = {f"--{field.name.replace('_', '-')}" for field in dataclasses.fields(Job)}
    assert len(flags) == 13
    assert set(flags) <= settings | {"--preset", *OWN_FLAGS["run"]}


@pytest.mark.parametrize("command", OWN_FLAGS)
def test_a_commands_own_flags_are_not_read_as_settings(command: str) -> None:
    for argument in cli.app[command].assemble_argument_collection():
        if argument.name.startswith("--"):
            own = [command, argument.name, *([] if argument.hint is bool else ["1"])]
            assert settings_as_sets([*own, "--seed", "3"]) == [*own, "--set", "seed=3"]


@pytest.mark.parametrize("key", [key for key, form in settings_help.FORMS.items() if not form])
def test_a_flag_that_the_help_shows_without_a_value_needs_none(key):
    assert settings_as_sets(["run", f"--{key.replace('_', '-')}"]) == ["run", "--set", f"{key}=true"]
