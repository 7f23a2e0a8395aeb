"""Diagnostics reach stderr exactly once, however the script configures logging."""

import logging
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import paceline
from tests.support.models import HANGS_S

SCRIPT = """
import logging.config
from paceline.utils.log import notice
assert not logging.root.handlers and logging.root.level == logging.WARNING
{setup}
notice("100%s")
notice("100%s")
"""


@pytest.mark.parametrize(
    ("setup", "expected"),
    [
        ("logging.basicConfig()", "paceline: 100%s\n"),
        ("logging.config.dictConfig({'version': 1})", "paceline: 100%s\n"),
        ("logging.getLogger('paceline').setLevel('ERROR')", ""),
    ],
)
def test_only_the_paceline_logger_controls_notices(setup: str, expected: str) -> None:
    command = [sys.executable, "-c", SCRIPT.format(setup=setup)]
    assert subprocess.run(command, capture_output=True, text=True, timeout=HANGS_S).stderr == expected


def log_run_folder(worker: Any) -> None:
    logging.basicConfig(level="INFO")
    logging.getLogger("paceline.train").info("writing to %s", worker.job.runs)


@pytest.mark.parametrize("progress", [True, False])
def test_a_message_from_all_workers_is_shown_once(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], progress: bool
) -> None:
    paceline.launch(log_run_folder, workers=2, runs=str(tmp_path), progress=progress)
    shown = [line for line in capsys.readouterr().err.splitlines() if "writing to" in line]
    assert shown == [f"paceline: writing to {tmp_path}"]
