"""Every warning is one short line with one prefix."""

import ast
import io
import itertools
import logging
import threading
from pathlib import Path

from rich.console import Console

import paceline
from paceline.monitor.live.progress import Progress
from paceline.store.events.event_log import EventLog
from paceline.utils.log import PREFIX, notice

LIMIT = 220
"""Characters, without the values that are filled in. Aim for 200, and move the detail to the docs."""

WARNS = {"notice", "Notice", "warning", "report", "_report", "_warn", "Difference"}


def texts(node, names):
    """Return the texts that an expression can have, as far as they are written in its module."""

    def joined(parts, separator):
        return [separator.join(filter(None, each)) for each in itertools.product(*(texts(p, names) for p in parts))]

    match node:
        case ast.Constant(str(text)):
            return [text]
        case ast.Name(name) if name in names:
            others = {key: value for key, value in names.items() if key != name}
            return [max((text for value in names[name] for text in texts(value, others)), key=len)]
        case ast.Subscript(ast.Name(name), ast.Constant(int(index))) if name in names:
            return texts(names[name][0].elts[index], names) if isinstance(names[name][0], ast.Tuple) else [""]
        case ast.JoinedStr(parts):
            return joined(parts, "")
        case ast.BinOp(left, ast.Add(), right):
            return joined([left, right], "")
        case ast.IfExp(_, one, other):
            return texts(one, names) + texts(other, names)
        case ast.FormattedValue(value) | ast.Starred(value) | ast.Call(ast.Attribute(value, "format")):
            return texts(value, names)
        case ast.Tuple(parts) | ast.Call(_, parts):
            return joined(parts, "; ")
    return [""]


def assignments(nodes):
    found = {}
    for node in nodes:
        if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name):
            found.setdefault(node.targets[0].id, []).append(node.value)
    return found


def warnings():
    root = Path(paceline.__file__).parent
    for path in sorted(root.rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        if not any(word in source.lower() for word in WARNS):
            continue
        tree = ast.parse(source)
        constants = assignments(tree.body)
        calls = [(ast.Name(name), constants, 0) for name in constants if name.endswith("_WARNING")]
        for function in (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)):
            nodes = list(ast.walk(function))
            for call in (node for node in nodes if isinstance(node, ast.Call)):
                if getattr(call.func, "id", getattr(call.func, "attr", "")) in WARNS:
                    calls.append((ast.Tuple(call.args), constants | assignments(nodes), call.lineno))
        for node, names, line in calls:
            yield from ((f"{path.relative_to(root)}:{line}", text) for text in texts(node, names))


def test_warnings_are_single_short_lines():
    found = list(warnings())
    assert any("all workers train on the same data" in text for _, text in found)
    assert not "\n".join(f"{place}: {len(t)}: {t}" for place, t in found if len(t) > LIMIT or "\n" in t)


def test_a_text_of_several_lines_is_logged_as_one(capfd):
    notice.cache_clear()
    notice("a library failed:\n  twice")
    assert capfd.readouterr().err == f"{PREFIX}a library failed: twice\n"


def test_a_warning_that_another_thread_is_still_logging_is_not_repeated(monkeypatch):
    logged = []

    def warning(text, **_):
        logged.append(text)
        if len(logged) == 1:
            (thread := threading.Thread(target=notice, args=[text])).start()
            thread.join(60)

    notice.cache_clear()
    monkeypatch.setattr(logging.getLogger("paceline"), "warning", warning)
    notice("both workers have seen this")
    assert len(logged) == 1


def test_the_coordinators_warnings_have_the_prefix(tmp_path):
    (tmp_path / "events").mkdir()
    log = EventLog(tmp_path / "events" / "server-0.jsonl")
    log.write("notice", text="all workers train on the same data")
    log.write("leave", worker=1, incarnation=0, reason="its link closed")
    log.close()
    with Progress(tmp_path, Console(file=(shown := io.StringIO()))):
        pass
    assert shown.getvalue().splitlines() == [
        f"{PREFIX}all workers train on the same data",
        f"{PREFIX}worker 1 has left: its link closed",
    ]
