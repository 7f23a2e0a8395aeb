"""Static analysis of a script's train function, imports and globals."""

import sys
from pathlib import Path

import pytest

from paceline.launching.script.static_analysis import GlobalNames, leading_imports, takes_one_argument


@pytest.mark.parametrize(
    ("text", "sure"),
    [
        ("def train(worker): ...", True),
        ("def train(worker, rate=0.1, *, steps=3, **more): ...", True),
        ("def train(*workers): ...", True),
        ("def train(): ...", False),
        ("def train(worker, other): ...", False),
        ("def train(worker, *, rate): ...", False),
        ("@decorated\ndef train(worker): ...", False),
        ("def train(worker): ...\ntrain = wrap(train)", False),
        ("def train(worker): ...\nfrom other import *", False),
        ("if fast:\n    def train(worker): ...", False),
        ("def train(worker):\n    worker = train", True),
        ("def train(worker: ...", False),
    ],
)
def test_signature_detection_is_conservative(tmp_path: Path, text: str, sure: bool) -> None:
    (tmp_path / "script.py").write_text(text)
    assert takes_one_argument(str(tmp_path / "script.py"), "train") is sure


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ('"""Doc."""\nimport torch\nfrom sklearn import datasets\nimport os, wave', 2),
        ("import torch, os", 0),  # each process has these
        ("import sklearn\nimport beside\nimport matplotlib", 1),
        ("import os\nos.environ['X'] = '1'\nimport sklearn", 0),
        ("import sklearn\nfrom . import other", 1),
        ("import sklearn, beside", 0),
        ("import no_such_library\nimport sklearn", 0),
        ("import wave", 0),
    ],
)
def test_libraries_are_imported_early_up_to_the_first_line_that_may_change_them(
    tmp_path: Path, text: str, found: int
) -> None:
    (tmp_path / "script.py").write_text(text)
    (tmp_path / "beside.py").write_text("")
    (tmp_path / "wave.py").write_text("")  # a script's own, though a library has that name
    assert len(leading_imports(str(tmp_path / "script.py"), [str(tmp_path), *sys.path])) == found


def test_globals_of_the_main_block_are_found(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(
        """
rate, steps, other = 0.1, 5, 3

def train(worker):
    print(rate, steps, late, other)

def main():
    global steps
    steps = 7
    config.rate = 0.5

def unused():
    other.x = 3

if __name__ == "__main__":
    late = rate
    main()
else:
    loaded_only = 1
"""
    )
    names = GlobalNames.of(str(tmp_path / "script.py"))
    assert names.loaded == {"rate", "steps", "other", "train", "main", "unused", "loaded_only"}
    assert names.read - names.loaded == {"late", "config", "print"}
    assert names.touched >= {"late", "rate", "steps"}
    assert "other" not in names.touched
    assert names.settings == {("config", "rate")}
