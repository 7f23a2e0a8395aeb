"""Bring the settings that an earlier release has stored to today's names, with the meaning that they had then.

A run's `job.toml` and a federation's `federation.toml` have every key that their release knew, so their keys tell
their age.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

type Table = Mapping[str, Any]


class Change(NamedTuple):
    """If `applies` holds for a table as it was stored, its run means these `values` of today."""

    applies: Callable[[Table], Any]
    values: Table


def _is_up_to_0_1(job: Table) -> bool:
    return "piece_bytes" in job and "on_mismatch" not in job


def _had_codec(job: Table, codec: str) -> bool:
    return "on_loss" in job and job.get("codec") == codec


def _is_pooled(job: Table) -> bool:
    return bool(job.get("machines", 1) > 1 and max(job.get("workers", 1), job.get("most_workers", 0)) == 1)


def _was_auto_exact(job: Table) -> bool:
    if not _had_codec(job, "auto") or _is_pooled(job) or job.get("ddp"):
        return False
    return str(job.get("via")).startswith(("allreduce", "gossip"))


def _was_int8_sum_exact(job: Table) -> bool:
    if not (_had_codec(job, "int8") and _is_pooled(job)):
        return False
    return {"pipeline", "shares", "turns"}.isdisjoint(job.get("parallel", ()))


RENAMED_KEYS = {"on_loss": "on_failure"}
"""Every release up to 0.4.0 has stored `on_loss`, so that key also marks their files."""

DROPPED_KEYS = (
    "main_process",  # Code under `is_main_process` always runs on one machine.
    "accept_changes",  # It is still a setting, but holds for only one resume.
)

JOB_CHANGES = (
    # The wait for a checkpoint had no limit.
    Change(_is_up_to_0_1, {"stop_s": "1 day"}),
    # The preset "auto" kept each worker's batch size.
    Change(
        lambda job: _is_up_to_0_1(job) and job.get("autotune") and job.get("assignment") == "auto",
        {"assignment": "fixed"},
    ),
    # Between workers, only "adaptive" followed the link, and "auto" kept an all-reduce and gossip exact.
    Change(lambda job: _had_codec(job, "adaptive"), {"codec": "auto"}),
    Change(_was_auto_exact, {"codec": "none"}),
    # Among machines that chose their way, only "8bit" compressed the gradient sum.
    Change(lambda job: _had_codec(job, "8bit"), {"codec": "int8"}),
    Change(lambda job: job.get("codec_down") == "8bit", {"codec_down": "int8"}),
    Change(_was_int8_sum_exact, {"codec": "none"}),
)

FEDERATION_CHANGES = (
    # 0.1.0 compared no scripts, counted a void round, and drew all of a Dirichlet split from one generator.
    Change(
        lambda study: "max_attempts" not in study,
        {"same_script": False, "on_void": "skip", "dirichlet": "sequential"},
    ),
    # 0.2.0 never skipped a void round.
    Change(lambda study: "max_attempts" in study and "on_void" not in study, {"on_void": "pause"}),
    # Up to 0.4.0, these were further names of one codec.
    Change(lambda study: study.get("codec") in ("auto", "8bit"), {"codec": "int8"}),
)


def migrate_job(stored: Table) -> dict[str, Any]:
    """Return the table of a run's `job.toml` as this release would have written it.

    >>> migrate_job({"on_loss": "stop", "main_process": "first"})
    {'on_failure': 'stop'}
    """
    kept = {RENAMED_KEYS.get(key, key): value for key, value in stored.items() if key not in DROPPED_KEYS}
    return kept | _changed_values(stored, JOB_CHANGES)


def federation_changes(stored: Table) -> dict[str, Any]:
    """Return the settings to add to the table of a run's `federation.toml`."""
    return _changed_values(stored, FEDERATION_CHANGES)


def as_stored(job: Table, stored: Table) -> dict[str, Any]:
    """Return today's table `job` with the keys of `stored`, and with its values wherever they mean the same.

    The result has the digest that the release of `stored` has computed for this job.
    """
    meant = migrate_job(stored)
    result = dict(stored)
    for old_key in stored:
        key = RENAMED_KEYS.get(old_key, old_key)
        if key in job and job[key] != meant.get(key):
            result[old_key] = job[key]
    if _is_up_to_0_1(stored) and job["via"] == "auto":  # That release chose no backend.
        result["via"] = "servers"
    return result


def _changed_values(stored: Table, changes: Iterable[Change]) -> dict[str, Any]:
    return {key: value for change in changes if change.applies(stored) for key, value in change.values.items()}
