"""A machine's free memory respects the limits of its container."""

from types import SimpleNamespace

import psutil
import pytest
import torch

from paceline.model.free_memory import free_bytes

V2 = {"proc/self/cgroup": "0::/jobs/one\n", "sys/fs/cgroup/jobs/one/memory.current": "400"}
V1 = "sys/fs/cgroup/memory/"


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, 8192),
        (V2 | {"sys/fs/cgroup/jobs/one/memory.max": "max\n"}, 8192),
        (
            V2
            | {"sys/fs/cgroup/jobs/one/memory.max": "1000", "sys/fs/cgroup/jobs/one/memory.stat": "inactive_file 50"},
            650,
        ),
        (V2 | {"sys/fs/cgroup/jobs/memory.max": "900", "sys/fs/cgroup/jobs/memory.current": "800"}, 100),
        (
            {
                "proc/self/cgroup": "5:memory:/docker/x",
                f"{V1}memory.limit_in_bytes": "700",
                f"{V1}memory.usage_in_bytes": "200",
            },
            500,
        ),
    ],
    ids=["host", "no limit", "page cache counts as free", "parent's limit", "cgroup v1 in a container"],
)
def test_free_memory(tmp_path, files, expected):
    for name, text in (files | {"proc/meminfo": "MemTotal: 64 kB\nMemAvailable: 8 kB\n"}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert free_bytes(torch.device("cpu"), tmp_path) == expected


def test_without_proc_the_used_memory_is_not_free(tmp_path, monkeypatch):
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=900, available=300))
    assert free_bytes(torch.device("cpu"), tmp_path) == 300
