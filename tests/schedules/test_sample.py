"""A sample of the seeded schedules, and the exit code of each way in which a run can end."""

import functools
import re
from collections import Counter
from pathlib import Path

import pytest

from tests.schedules.invariants import CAUSES
from tests.schedules.scenario import Fault, Scenario
from tests.schedules.world import world_of

SEEDS, BATCH = 240, 8


@pytest.fixture(scope="module")
def played():
    """Return a function that plays a seed once, however many tests ask for it."""
    return functools.cache(lambda seed: world_of(seed).play())


@pytest.mark.parametrize("first", range(0, SEEDS, BATCH))
def test_every_run_ends_and_resumes_to_its_end(played, first):
    for seed in range(first, first + BATCH):
        print(f"python -m tests.schedules --trace {seed}")
        assert played(seed).codes[-1] == 0


def test_the_sample_reaches_the_rare_outcomes(played):
    worlds = [played(seed) for seed in range(SEEDS)]
    assert {code for world in worlds for code in world.codes} >= {0, 1, 3, 4, 8, 75, 130, 143}
    seen = sum((world.seen for world in worlds), Counter())
    assert seen.keys() >= {"saved", "saved by the servers alone", "resume", "restart", "mirrored", "stages copied"}
    assert any(world.carriers and world.seen["resume"] for world in worlds)


def test_a_seed_fixes_the_schedule(played):
    for seed in range(4):
        again = world_of(seed).play()
        assert (again.clock.now_s, again.seen) == (played(seed).clock.now_s, played(seed).seen)


def test_only_documented_exit_codes_are_accepted():
    manual = Path(__file__).parents[2] / "docs" / "reference" / "troubleshooting.md"
    assert CAUSES.keys() <= set(map(int, re.findall(r"^\| (\d+) \|", manual.read_text(), re.MULTILINE)))


SAVES = {"save_every": 1000}

EXIT_CODES = [  # The faults, the job, and the code of `paceline train` and of `paceline serve`.
    ([], {}, 0, 0),
    (["raise"], {}, 1, 0),
    (["raise"], {"workers": 1}, 1, 1),
    (["kill a worker"], {}, 3, 0),
    (["kill a worker"], {"on_failure": "stop"}, 3, 3),
    (["kill a worker"], {"on_failure": "continue"}, 0, 0),
    (["kill a worker"], {"on_failure": "restart"}, 0, 0),
    (["kill a server"], {}, 4, 4),
    (["kill a server"], SAVES, 4, 0),
    (["kill a server"], SAVES | {"on_failure": "restart"}, 0, 0),
    (["fill the disk"], {}, 8, 8),
    (["fill the disk", "sigterm"], SAVES, 8, 8),
    (["ctrl-c"], {}, 130, 130),
    (["ctrl-c"], SAVES, 130, 130),
    (["ctrl-c"] * 3, SAVES, 130, 130),
    (["stop"], SAVES, 130, 130),
    (["sigterm"], {}, 143, 143),
    (["sigterm"], SAVES, 75, 75),
    (["sigterm"] * 3, SAVES, 75, 75),
    (["sigterm to a child"], SAVES, 75, 75),
    (["sigterm to all"], SAVES, 75, 75),
    (["sigterm", "ctrl-c"], SAVES, 130, 130),
    (["ctrl-c", "sigterm"], {}, 143, 143),
    (["hang", "sigterm"], {}, 143, 143),
    (["hang"], SAVES, 75, 75),
    (["hang"], SAVES | {"via": "allreduce"}, 143, 143),
    (["refuse checkpoints", "sigterm"], {"save_every": "auto"}, 143, 143),
]


@pytest.mark.parametrize(("kinds", "settings", "launched", "served"), EXIT_CODES, ids=str)
def test_exit_codes(kinds, settings, launched, served):
    """The faults strike at the first update. The user answers a hang with SIGTERM."""
    for is_served, code in (False, launched), (True, served):
        scenario = Scenario({"workers": 2} | settings, tuple(map(Fault, kinds)), is_served, epochs=1)
        assert world_of(0, scenario).play().codes[0] == code


@pytest.mark.parametrize("backend", [{"via": "servers"}, {"via": "allreduce"}, {"workers": 1, "machines": 2}], ids=str)
def test_ctrl_c_saves_a_checkpoint_and_waits_for_a_slow_mirror(backend):
    scenario = Scenario(SAVES | backend, (Fault("ctrl-c"),), is_served=True, has_mirror=True, examples=30)
    world = world_of(0, scenario).play()
    assert world.codes == [130, 0]
    assert world.seen.keys() >= {"saved on request", "mirrored", "resume"}


def test_machines_resume_from_the_last_whole_copy_after_losing_a_disk():
    faults = (Fault("lose a machine's disk", "saved", 3),)
    scenario = Scenario({"workers": 1, "machines": 2, "save_every": 2}, faults, is_served=True)
    world = world_of(0, scenario).play()
    assert world.codes == [0]
    assert world.seen.keys() >= {"set aside", "resume"}


@pytest.mark.parametrize(("signal", "codes"), [("sigterm", [75, 0]), ("sigterm to a joined worker", [0])])
def test_machines_resume_from_their_disks_after_an_upload_has_stalled(signal, codes):
    faults = Fault("stall an upload"), Fault(signal, "fault")
    settings = {"workers": 1, "machines": 2, "save_every": 1000}
    world = world_of(0, Scenario(settings, faults, is_served=True, has_mirror=True, examples=200)).play()
    assert world.codes == codes
    assert world.seen.keys() >= {"notice", "resume"}
    assert "set aside" not in world.seen
