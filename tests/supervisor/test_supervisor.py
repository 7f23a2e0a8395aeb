"""The one mechanism that starts, watches and ends child processes."""

import ast
import os
import signal
import sys
from collections import defaultdict
from pathlib import Path

import psutil
import pytest

import paceline
from paceline.supervisor.child import PIPE, Child, Subprocess
from paceline.supervisor.descendants import is_running
from paceline.supervisor.output import Output
from paceline.supervisor.supervisor import Supervisor
from tests.support.deployment import wait_for

PACKAGE = Path(paceline.__file__).parent

STARTERS = {
    "subprocess": {"Popen", "run", "call", "check_call", "check_output", "getoutput", "getstatusoutput"},
    "os": {"fork", "forkpty", "system", "popen", "posix_spawn", "posix_spawnp", "spawnv", "spawnve", "spawnvp"},
    "multiprocessing": {"Process", "Pool", "Manager"},
    "concurrent": {"ProcessPoolExecutor"},
    "asyncio": {"create_subprocess_exec", "create_subprocess_shell"},
}
"""By top-level module. `os.exec*` replaces a process, and starts none."""

IGNORES_SIGTERM = "trap '' TERM; echo ready; exec sleep 600"


def starts_a_process(source):
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom):
            module, names = node.module or "", {each.name for each in node.names}
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            module, names = ast.unparse(node.func), {node.func.attr}
        else:
            continue
        if names & STARTERS.get(module.partition(".")[0], set()):
            return True
    return False


def test_only_four_files_start_a_process():
    """Use `Subprocess` or `run_tool` elsewhere. Two fork to share their imports, and one runs without paceline."""
    starters = [path for path in PACKAGE.rglob("*.py") if starts_a_process(path.read_bytes())]
    assert sorted(path.name for path in starters) == ["child.py", "fork_server.py", "installer.py", "pool.py"]


def shell(script, **options):
    return Subprocess(["sh", "-c", script], os.environ, output=Output(), **options)


class Watched(Supervisor[str, Child]):
    def __init__(self):
        self.shown = defaultdict(list)
        super().__init__(lambda key, data: self.shown[key].append(data))

    def codes_at_end(self):
        codes = {}
        wait_for(lambda: codes.update({key: code for key, _, code in self.poll(0.1)}) or not self.running)
        return codes

    def wait_for_output(self, key):
        wait_for(lambda: self.poll(0.1) or self.shown[key])
        return self.shown[key][0]


@pytest.fixture
def supervisor():
    watched = Watched()
    yield watched
    watched.close()


def test_all_output_is_shown_before_the_exit(supervisor):
    supervisor.add("long", shell("head -c 300000 /dev/zero; printf end >&2; exit 3"))
    supervisor.add("killed", shell("kill -KILL $$"))
    assert supervisor.codes_at_end() == {"long": 3, "killed": -signal.SIGKILL}
    assert b"".join(supervisor.shown["long"]) == bytes(300_000) + b"end"
    assert supervisor.shown["long"].index(b"") == len(supervisor.shown["long"]) - 1


def test_a_child_that_keeps_printing_does_not_hide_an_exit(supervisor):
    supervisor.add("endless", shell("exec yes"))
    supervisor.add("short", shell("exit 0"))
    wait_for(supervisor.poll)
    assert list(supervisor.running) == ["endless"]


def test_a_deadline_kills_only_the_children_that_it_was_set_for(supervisor):
    supervisor.add("stubborn", shell(IGNORES_SIGTERM))
    supervisor.wait_for_output("stubborn")
    supervisor.send_signal(signal.SIGTERM)
    supervisor.kill_after(0.1)
    supervisor.kill_after(600)
    assert supervisor.codes_at_end() == {"stubborn": -signal.SIGKILL}
    supervisor.add("next", shell("sleep 0.2"))
    assert supervisor.codes_at_end() == {"next": 0}


def test_an_interrupted_poll_loses_no_exit():
    interruptions = [KeyboardInterrupt()]

    def show(key, _data):
        if key == "second" and interruptions:
            raise interruptions.pop()

    supervisor = Supervisor(show)
    for key in ("first", "second"):
        supervisor.add(key, child := shell("exit 0"))
        assert child.wait(60) == 0
    with pytest.raises(KeyboardInterrupt):
        supervisor.poll()
    assert [key for key, _, _ in supervisor.poll()] == ["first", "second"]


def test_stopping_a_group_also_ends_what_outlasts_its_leader(supervisor):
    child = shell("""sh -c 'trap "" TERM; echo $$; exec sleep 600' & wait""", signals_group=True)
    supervisor.add("leader", child)
    member = psutil.Process(int(supervisor.wait_for_output("leader")))
    child.stop(60)
    assert child.poll() == -signal.SIGTERM
    wait_for(lambda: not is_running(member))


def test_a_child_without_pytorch_exits_when_its_lifeline_closes():
    code = (
        "import sys, time; from paceline.supervisor import descendants, lifeline, supervisor; "
        "'torch' in sys.modules and sys.exit(2); lifeline.exit_when_closed(); time.sleep(600)"
    )
    child = Subprocess([sys.executable, "-c", code], os.environ, stdin=PIPE)
    child.close_input()
    assert child.wait(60) == 1
