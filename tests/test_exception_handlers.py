"""No handler in the package catches every exception and then drops it without a trace."""

import ast
import logging
from collections.abc import Iterator
from pathlib import Path

import pytest

import paceline
from paceline.utils.log import ignoring_errors

BROAD = {"Exception", "BaseException"}
REPORTING_CALLS = {"exception", "handleError", "print_exc", "format_exc"}


def names_in(*nodes: ast.AST) -> set[str]:
    return {each.id for node in nodes for each in ast.walk(node) if isinstance(each, ast.Name)}


def keeps_error(handler: ast.ExceptHandler) -> bool:
    """Return whether a handler ends by raising, passes its error on, or logs the traceback."""
    inside = [each for statement in handler.body for each in ast.walk(statement)]
    is_logged = any(isinstance(each, ast.keyword) and each.arg == "exc_info" for each in inside)
    is_reported = any(isinstance(each, ast.Attribute) and each.attr in REPORTING_CALLS for each in inside)
    return (
        isinstance(handler.body[-1], ast.Raise) or handler.name in names_in(*handler.body) or is_logged or is_reported
    )


def silent_lines(source: str) -> Iterator[int]:
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ExceptHandler):
            if (node.type is None or names_in(node.type) & BROAD) and not keeps_error(node):
                yield node.lineno
        elif (
            isinstance(node, ast.Call) and BROAD & names_in(*node.args) and ast.unparse(node.func).endswith("suppress")
        ):
            yield node.lineno


def test_no_error_is_dropped_unlogged() -> None:
    package = Path(paceline.__file__).parent
    silent = [
        f"{file.relative_to(package)}:{line}"
        for file in sorted(package.rglob("*.py"))
        for line in silent_lines(file.read_text("utf-8"))
    ]
    assert not silent, "catch a narrower class, log with exc_info=True, or use paceline.utils.log.ignoring_errors"


@pytest.mark.parametrize(
    ("source", "is_silent"),
    [
        ("with contextlib.suppress(OSError, Exception): f()", True),
        ("with suppress(OSError): f()", False),
        ("try: f()\nexcept: pass", True),
        ("try: f()\nexcept (OSError, Exception) as error: logger.debug('failed')", True),
        ("try: f()\nexcept Exception: logger.debug('failed', exc_info=True)", False),
        ("try: f()\nexcept BaseException as error: future.set_exception(error)", False),
        ("try: f()\nexcept BaseException: close(); raise", False),
    ],
)
def test_the_search_tells_silent_handlers_from_others(source: str, is_silent: bool) -> None:
    assert bool(list(silent_lines(source))) == is_silent


def test_an_ignored_error_is_logged_with_its_traceback(caplog: pytest.LogCaptureFixture, capsys) -> None:
    with caplog.at_level(logging.DEBUG, "paceline"), ignoring_errors("dividing"):
        raise ZeroDivisionError("by nothing")
    shown = capsys.readouterr().err
    assert all(text in shown for text in ("dividing has failed", "Traceback", "ZeroDivisionError: by nothing"))
    with pytest.raises(KeyboardInterrupt), ignoring_errors("waiting"):
        raise KeyboardInterrupt
