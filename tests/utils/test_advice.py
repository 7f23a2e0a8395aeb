"""No message tells a program that has never imported paceline to call its `worker`."""

import ast
import functools
import logging
import re
from pathlib import Path

import pytest

from paceline.errors import ScriptError, exit_message
from paceline.utils import advice, log

PACKAGE = Path(advice.__file__).parents[1]
CALL = re.compile(r"(?<![\w.])worker\.[a-z_]")

OTHER_COMMANDS = (
    *("federated/", "cli/federate.py", "plan/", "integrations/keras/", "integrations/spark/", "launching/script/"),
    *("check/reference.py", "check/runner.py", "monitor/report/comparison_verdict.py"),
)
WORKER_METHODS = ("train/worker.py", "split/loop/worker.py", "train/micro_batches.py")
PLAIN_LOOPS = (
    *("train/data/loader.py", "train/data/batch_weigher.py", "train/checks/data_usage.py"),
    "train/resume/step_loops.py",
)
AFTER_A_CALL = (
    *("call worker.weight() before backward()", "but another rank did", "the end of worker.whole_parameters()"),
    *("worker.accumulate() does not average", "cannot resume with worker.prepare()", "worker.round"),
    "To skip that code, loop over worker.epochs(n)",
)
"""Only a script with a worker gets these messages, and those that start with the name of its call."""


@functools.cache
def messages() -> list[tuple[str, str]]:
    """Return the package's strings that name a worker's attribute, with their files. Docstrings do not count."""
    found = []
    for path in sorted(set(PACKAGE.rglob("*.py")) - {PACKAGE / "utils/advice.py"}):
        source = path.read_text()
        nodes = list(ast.walk(ast.parse(source))) if CALL.search(source) else []
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        texts = (str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)
        found += [(str(path.relative_to(PACKAGE)), text) for text in texts if CALL.search(text)]
    return found


def test_every_message_that_an_unmodified_program_can_get_is_reworded():
    advice.has_worker = False
    left = [
        f"{file}: {text}"
        for file, text in messages()
        if not file.startswith(OTHER_COMMANDS + WORKER_METHODS + PLAIN_LOOPS)
        and not (CALL.match(text) or any(part in text for part in AFTER_A_CALL))
        and CALL.search(advice.reworded(text))
    ]
    assert not left, "add the phrase to WITHOUT_WORKER in paceline/utils/advice.py"


def test_every_phrase_is_part_of_a_message():
    assert [phrase for phrase in advice.WITHOUT_WORKER if not any(phrase in text for _, text in messages())] == []


@pytest.mark.parametrize("has_worker", [True, False])
def test_errors_and_warnings_suit_their_reader(has_worker, capsys):
    advice.has_worker = has_worker
    fix = "use smaller batches, or worker.backward()"
    expected = fix if has_worker else "use smaller batches"
    assert ScriptError("no room", fix).fix == expected
    assert exit_message(ScriptError(fix)) == f"error: {expected}"
    log._StderrHandler().emit(logging.makeLogRecord({"msg": fix}))
    assert capsys.readouterr().err == f"paceline: {expected}\n"


@pytest.mark.parametrize("has_worker", [True, False])
def test_an_unmodified_program_learns_once_where_to_pass_divide_evaluation(has_worker):
    advice.has_worker = has_worker
    message = exit_message(ScriptError("the loaders differ", "pass divide_evaluation=False"))
    assert message.count("docs/guides/libraries.md") == (0 if has_worker else 1)
