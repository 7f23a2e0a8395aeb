"""Freed memory stays with the process, unless the environment says otherwise."""

import os
import subprocess
import sys

import pytest

COUNT = """
import resource
from paceline.model.allocator import *
kept = {tuning}
def step():
    blocks = [bytearray(1_000_000) for _ in range(20)]
step()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(10):
    step()
print(kept, resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def count(tuning: str, **env: str) -> tuple[str, int]:
    clean = {key: value for key, value in os.environ.items() if not key.startswith(("MALLOC_", "GLIBC_"))}
    command = [sys.executable, "-c", COUNT.format(tuning=tuning)]
    said = subprocess.run(command, env=clean | env, capture_output=True, text=True, check=True, timeout=60).stdout
    kept, faults = said.split()
    return kept, int(faults)


@pytest.mark.skipif(sys.platform != "linux", reason="mallopt is glibc's")
def test_reused_blocks_cause_few_page_faults() -> None:
    kept, faults = count("keep_freed_memory()")
    if kept == "False":
        pytest.skip("this C library has no mallopt")
    assert faults < count("None")[1] / 4


@pytest.mark.skipif(sys.platform != "linux", reason="mallopt is glibc's")
def test_a_rank_with_slack_reuses_the_small_blocks_of_a_step() -> None:
    is_tuned, faults = count("release_freed_tensors(least_slack_bytes=STEP_SLACK_BYTES)")
    if is_tuned == "False":
        pytest.skip("this C library has no mallopt")
    assert faults < count("release_freed_tensors()")[1] / 4


def test_user_malloc_settings_are_respected() -> None:
    assert count("keep_freed_memory()", MALLOC_TRIM_THRESHOLD_="100000")[0] == "False"


RESIDENT = """
import mmap
from paceline.model.allocator import keep_freed_memory, release_freed_tensors
def resident():
    return int(open("/proc/self/statm").read().split()[1]) * mmap.PAGESIZE
is_tuned = keep_freed_memory() and release_freed_tensors()
blocks = [bytearray(2_000_000) for _ in range(20)]
before = resident()
del blocks[::2]
print(is_tuned, before - resident())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="mallopt is glibc's")
def test_a_rank_returns_the_memory_of_dropped_weights() -> None:
    is_tuned, freed = subprocess.check_output([sys.executable, "-c", RESIDENT], text=True, timeout=60).split()
    if is_tuned == "False":
        pytest.skip("the allocator cannot be tuned here")
    assert int(freed) > 18_000_000
