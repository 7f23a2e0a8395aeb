"""Sort the tests into a fast and a slow tier by their recorded duration, and divide the slow tier into shares.

`durations.txt` has the CPU seconds for one case of each test function, in all of its processes. Unlike the time on the
clock, that hardly depends on what else the machine does. A function that is not listed counts as fast, except in
the `OPTIONAL` folders.
"""

import collections
import contextlib
import statistics
from pathlib import Path

import psutil
import pytest

DURATIONS = Path(__file__).with_name("durations.txt")
SLOW_S = 0.4
"""A test function belongs to the slow tier from this duration."""
OPTIONAL = ("cluster", "corpus", "deploy", "integrations", "keras", "kernels", "matrix", "monitoring", "ray", "spark")
"""These folders mostly have whole runs on real servers and libraries."""
ALWAYS_FAST = (
    "tests/generated/test_sample.py::test_a_program_",
    "tests/test_warnings.py::test_warnings_are_single_short_lines",
)
"""These belong to `make test` despite their duration: the sample of generated programs, and a lint of warnings."""
IN_EVERY_SHARE = ("tests/cluster/test_ssh.py::test_the_readmes_command_gives_a_trainer_script_the_plain_weights",)
"""These slow tests run in every share, because no commit may break the first command that a user types."""
REMINDER_S = 10.0
"""The summary names tests of the fast tier that took longer than this, since their duration may not be recorded."""


def add_options(parser):
    parser.addoption("--tier", choices=("fast", "slow"), help="run only this tier of the tests; the default is both")
    parser.addoption("--share", metavar="K/N", help="of the slow tests, run only the Kth of N equal shares")
    parser.addoption("--record-durations", action="store_true", help=f"update {DURATIONS.name} for the tests that pass")


def function_of(node_id):
    return node_id.partition("[")[0]


def read_durations(path):
    lines = [line.split(maxsplit=1) for line in path.read_text().splitlines() if not line.startswith("#")]
    return {function: float(duration_s) for duration_s, function in lines}


def write_durations(path, durations):
    listed = [function for function in sorted(durations) if durations[function] >= SLOW_S or _assumed_s(function)]
    lines = [f"{durations[function]:.1f} {function}\n" for function in listed]
    heading = "# CPU seconds for one case of each slow test. `pytest --record-durations` updates them.\n"
    path.write_text("".join([heading, *lines]))


def parse_share(text):
    index, _, count = text.partition("/")
    if not (index.isdecimal() and count.isdecimal() and 1 <= int(index) <= int(count)):
        raise pytest.UsageError(f"--share is {text!r}. Give K/N with K from 1 to N, such as 2/4.")
    return int(index), int(count)


def select(node_ids, durations, tier=None, share=(1, 1)):
    """Return the tests to run. The slow ones are dealt out like cards, so each share gets cases of every kind.

    If there are fewer of them than shares, the other shares repeat the last, because pytest fails without any test.
    """
    duration_s = {each: durations.get(function_of(each), _assumed_s(each)) for each in node_ids}
    fast = {each for each in node_ids if duration_s[each] < SLOW_S or each.startswith(ALWAYS_FAST)}
    always = {each for each in node_ids if function_of(each) in IN_EVERY_SHARE} - fast
    dealt = sorted(set(node_ids) - fast - always, key=lambda each: (-duration_s[each], each))
    index, count = share
    chosen = always | set(dealt[index - 1 :: count] or dealt[-1:])
    return {"fast": fast, "slow": chosen, None: fast | chosen}[tier]


def _assumed_s(node_id):
    return SLOW_S if node_id.startswith(tuple(f"tests/{name}/" for name in OPTIONAL)) else 0.0


def cpu_s():
    """Return the CPU time of this process and its descendants, including those that have ended."""
    total_s, this = 0.0, psutil.Process()
    for process in (this, *this.children(recursive=True)):
        with contextlib.suppress(psutil.Error):
            total_s += sum(process.cpu_times()[:4])
    return total_s


class Tiers:
    """The pytest plugin behind the options. With xdist, it runs in the controller and in each of its processes."""

    def __init__(self, config):
        self._options, self._durations = config.option, read_durations(DURATIONS)
        self._share = parse_share(config.option.share or "1/1")
        self._began_s = 0.0

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config, items):
        chosen = select([item.nodeid for item in items], self._durations, self._options.tier, self._share)
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid not in chosen])
        items[:] = [item for item in items if item.nodeid in chosen]

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self):
        if self._options.record_durations:
            self._began_s = cpu_s()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, item, call):
        if self._options.record_durations and call.when == "call":
            item.user_properties.append(("duration_s", max(0.0, cpu_s() - self._began_s)))

    def pytest_terminal_summary(self, terminalreporter):
        passed = terminalreporter.getreports("passed")
        if self._options.record_durations and passed:
            self._record(passed)
        elif self._options.tier == "fast":
            for function in sorted({function_of(each.nodeid) for each in passed if each.duration > REMINDER_S}):
                terminalreporter.write_line(f"If it is always slow, run: pytest --record-durations {function}")
        if self._share[1] > 1:
            index, count = self._share
            terminalreporter.write_line(f"Of the slow tests, only share {index} of {count} ran.")

    def _record(self, passed):
        measured = collections.defaultdict(list)
        for report in passed:
            measured[function_of(report.nodeid)].append(dict(report.user_properties)["duration_s"])
        write_durations(
            DURATIONS, self._durations | {function: statistics.mean(each) for function, each in measured.items()}
        )
