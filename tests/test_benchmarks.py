"""The benchmarks' own arithmetic, results page and helper processes. Nothing timed is asserted."""

import json
import shutil
import time
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import pytest
import torch

from benchmarks import default_saving, gpu_report, pages, report, summaries
from benchmarks.__main__ import BENCHMARKS, find, main
from benchmarks.harness import Pair, answer, interleave, row
from benchmarks.paced.jobs import Link
from benchmarks.peers import BareCopy, BareSocket, RayActors
from benchmarks.peers.base import LR
from benchmarks.pooled import recipes, try_recipe
from benchmarks.preset_commands import comparison as preset_commands


def claim(a: list[float], b: list[float], target: float | None, higher_is_better: bool = True) -> dict[str, Any]:
    how = "In turn."
    return row("a / b", (a, b), target, cases=("ours", "theirs"), how=how, higher_is_better=higher_is_better)


def test_the_gpu_report_needs_a_gpu_and_records_what_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """CI also runs all of it on the test device."""

    def wrong_then_broken() -> Any:
        yield claim([1.0], [1.0], 0.01, higher_is_better=False)
        raise RuntimeError("out of memory")

    monkeypatch.setenv("PACELINE_DEVICE", "cpu")
    arguments = ["--out", str(path := tmp_path / "report.md")]
    assert gpu_report.main(arguments) == 2
    assert "finds no CUDA or MPS device" in capsys.readouterr().err
    assert not path.exists()
    monkeypatch.setattr(gpu_report.devices, "accelerator", lambda: torch.device("mps"))
    monkeypatch.setattr(gpu_report.devices, "devices", wrong_then_broken)
    monkeypatch.setattr(gpu_report, "run_matrix", lambda *_: (True, "3 cells"))
    assert gpu_report.main(arguments) == 1
    for text in ("DDP: FAILED", "**missed**", "RuntimeError: out of memory", "matrix: passed", "3 cells"):
        assert text in path.read_text()


def test_cases_run_in_turn_and_every_other_time_backwards() -> None:
    order: list[str] = []

    def case(name: str) -> float:
        order.append(name)
        return float(len(order))

    seen = interleave({name: lambda name=name: case(name) for name in "abc"}, 3)  # type: ignore[misc]
    assert "".join(order) == "abccbaabc"
    assert seen == {"a": [1.0, 6.0, 7.0], "b": [2.0, 5.0, 8.0], "c": [3.0, 4.0, 9.0]}


def test_a_row_takes_the_median_of_paired_ratios_not_the_ratio_of_medians() -> None:
    made = claim([1.0, 4.0, 9.0], [1.0, 2.0, 1.0], 2.0)
    assert made == {
        "name": "a / b",
        "ratio": 2.0,
        "target": 2.0,
        "passed": True,
        "higher_is_better": True,
        "unit": "s",
        "medians": {"ours": 4.0, "theirs": 1.0},
        "spread": [1.0, 9.0],
        "repetitions": 3,
        "how": "In turn.",
    }
    assert json.loads(json.dumps(made)) == made


@pytest.mark.parametrize(
    ("target", "higher_is_better", "passed"),
    [(1.9, True, True), (2.1, True, False), (1.9, False, False), (2.1, False, True), (2.0, False, True)],
)
def test_a_target_is_at_least_or_at_most(target: float, higher_is_better: bool, passed: bool) -> None:
    assert claim([2.0], [1.0], target, higher_is_better)["passed"] is passed


def test_a_figure_for_comparison_neither_passes_nor_fails() -> None:
    assert claim([2.0], [1.0], None)["passed"] is None


def test_samples_that_do_not_pair_are_refused() -> None:
    with pytest.raises(ValueError, match="shorter"):
        claim([1.0, 2.0], [1.0], None)


def test_the_page_says_what_was_met_missed_and_only_compared(tmp_path: Path) -> None:
    rows = [
        claim([3.0], [1.0], 2.0) | {"name": "met | with a bar"},
        claim([3.0], [1.0], 2.0, False) | {"name": "missed"},
        claim([3.0], [1.0], None) | {"name": "compared"},
        {"name": "older", "ratio": 0.5, "target": 1.0, "passed": True, "spread": [0.4, 0.6], "medians": {}},
        {"name": "older, compared", "ratio": 0.5, "target": 0.0, "passed": True, "spread": [0.4, 0.6], "medians": {}},
    ]
    results = tmp_path / "results.jsonl"
    results.write_text("\n".join(json.dumps(r) for r in [claim([9.0], [1.0], 2.0) | {"name": "missed"}, *rows]) + "\n")
    read = report.read(results)
    assert [r["name"] for r in read] == ["missed", "met | with a bar", "compared", "older", "older, compared"]
    page = report.section("one", rows, True, "a CPU")
    assert "| met \\| with a bar | 3 | ≥ 2, met | 1 | ours: 3 s; theirs: 1 s |" in page
    assert "| missed | 3 | ≤ 2, **missed** |" in page
    assert "| compared | 3 |  |" in page
    assert "| older | 0.5 | ≤ 1, met | (0.4 to 0.6) |" in page
    assert "| older, compared | 0.5 |  |" in page
    assert page.count("In turn.") == 1
    assert "`python -m benchmarks one --long` on a CPU" in page


def test_every_benchmark_loads_and_has_its_table_on_one_page() -> None:
    assert sorted(pages.names_on(pages.REFERENCE)) == sorted(BENCHMARKS)
    assert pages.names_on(pages.SPEED) == list(summaries.TABLES)
    assert {path.stem for path in report.RESULTS.iterdir()} <= BENCHMARKS.keys()
    assert all(find(name).__doc__ for name in BENCHMARKS)


def test_the_pages_and_the_chart_show_the_stored_results() -> None:
    for page, text in pages.rendered().items():
        assert page.read_text("utf-8") == text, "run `make docs`"


def test_a_new_result_reaches_both_tables_and_the_chart(tmp_path: Path) -> None:
    results = Path(shutil.copytree(report.RESULTS, tmp_path / "results"))
    rows = report.load("whole_lora")["rows"]
    sides = "one process", "paceline"
    for index, old in enumerate(rows):
        if old["name"].endswith(" / ".join(sides)):
            rows[index] = row(old["name"], ([777.0], [100.0]), 9.0, cases=sides, how="", higher_is_better=True)
    report.store("whole_lora", rows, results=results)
    after = pages.rendered(results)
    assert "one process / paceline | 7.77 | ≥ 9, **missed** |" in after[pages.REFERENCE]
    assert "| 12.9 min | **7.8×** (one run) |" in after[pages.SPEED]
    assert ">7.77× paceline<" in after[pages.CHART]


def test_the_estimate_of_a_gain_adds_the_transfer_to_half_of_the_step() -> None:
    link = Link(bits_per_s=100e6, latency_s=0.0)
    assert summaries.estimated_gain(4.0, parameters=1e6, bits=32, link=link) == pytest.approx(4.0 / 2.32)
    assert summaries.estimated_gain(4.0, parameters=1e7, bits=32, link=link) == 1.0


def test_a_benchmark_that_fails_stores_nothing_and_the_next_one_runs(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def broken(long: bool) -> Any:
        yield claim([1.0], [1.0], None)
        raise RuntimeError("out of memory")

    stored: list[str] = []
    benchmarks = {"fsdp": broken, "start": lambda long: [claim([1.0], [1.0], None)]}
    monkeypatch.setattr("benchmarks.__main__.find", benchmarks.get)
    monkeypatch.setattr(report, "store", lambda name, *_: stored.append(name))
    monkeypatch.setattr(pages, "refresh", lambda: None)
    assert main(["fsdp", "start", "--write"]) == 1
    assert stored == ["start"]
    assert "keep their stored results: fsdp" in capsys.readouterr().err


def test_each_side_of_the_preset_competes_with_its_fastest_run_that_reaches_the_loss() -> None:
    needed = {"paceline": 88, "--powersgd 1": 999, "--powersgd 2": 999, "--period 40": 96, "--period 20": 80}
    step_s = {"one process": 2.2, "--period 20": 1.5, "--period 40": 0.5}

    def run(side: str, steps: int, _seed: int) -> preset_commands.Result:
        loss = 1.0 if steps >= needed.get(side, 0) else 2.0
        return preset_commands.Result(side, steps, steps * step_s.get(side, 1.0), loss, "")

    [plain] = preset_commands.against_one_process(run, first_loss=3.0)
    powersgd, local = preset_commands.against_rivals(run, first_loss=3.0, seeds=[0])
    assert [each["ratio"] for each in (plain, powersgd, local)] == pytest.approx([2, 96 / 88, 48 / 88], rel=1e-3)
    assert ["lower bound" in each["how"] for each in (powersgd, local)] == [True, False]


def test_the_cost_of_a_checkpoint_is_the_delay_of_the_steps_around_it() -> None:
    step_ends_s = [*range(60), *range(62, 200)]  # Steps take 1 s, and the first checkpoint delays one by 2 s.
    assert default_saving.intervals(step_ends_s, [60, 120, 180]) == ([60, 60], [58, 60])


def test_a_recipe_is_changed_by_name() -> None:
    job = try_recipe.changed(recipes.JOBS["qlora"], ["tokens=128", "recompute=false", "bits_per_s=1e9"])
    assert job == recipes.JOBS["qlora"]._replace(
        recipe=recipes.QLORA._replace(tokens=128, recompute=False), bits_per_s=1e9
    )
    for change, named in ("token=1", "'token'"), ("recompute=no", "'no'"), ("tokens=many", "'many'"):
        with pytest.raises(ValueError, match=named):
            try_recipe.changed(job, [change])


def test_a_line_that_is_no_row_is_named(tmp_path: Path) -> None:
    (tmp_path / "r.jsonl").write_text(json.dumps(claim([3.0], [1.0], 1.0)) + "\n\nTraceback\n")
    with pytest.raises(SystemExit, match=r"r\.jsonl, line 3"):
        report.read(tmp_path / "r.jsonl")


def test_a_bare_socket_moves_a_megabyte_each_way() -> None:
    """Each side sends the byte x, and receives into a buffer of y. The helper answers once it has received all."""
    megabyte = 1 << 20
    with BareSocket(limit_s=60) as bare:
        bare.exchange(10, 0)
        bare.exchange(megabyte, megabyte)
        _, received = bare._memory.of(0, megabyte)
        assert received.tobytes().count(b"x") == megabyte
        bare._pair.close()
        assert bare._socket.recv(1) == b""  # Unread bytes on the helper's side would reset the connection instead.


def test_a_copy_and_an_update_are_done() -> None:
    bare = BareCopy()
    for _ in range(2):
        bare.copies_and_update(1000)
    gradient, _, _, model = bare._update
    torch.testing.assert_close(model, torch.ones(1000) - 2 * LR * gradient, rtol=0, atol=2e-7)


def helper(pipe: Connection, index: int) -> None:
    def fail() -> None:
        raise ArithmeticError("no such sum")

    answer(pipe, index=lambda: index, fail=fail, hang=lambda: time.sleep(600))


def test_helpers_answer_and_one_that_fails_ends_them() -> None:
    with Pair(helper, limit_s=60) as pair:
        assert pair.ask(0, "index") == 0
        processes = list(pair._processes)
        with pytest.raises(RuntimeError, match="no such sum"):
            pair.ask(0, "fail")
        assert not any(process.is_alive() for process in processes)
        with pytest.raises(RuntimeError, match="closed"):
            pair.ask(0, "index")


def test_a_helper_that_hangs_is_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("benchmarks.harness.END_S", 0.2)
    with Pair(helper, limit_s=60) as pair:
        pair.limit_s = 0.5
        processes = list(pair._processes)
        with pytest.raises(TimeoutError, match="helper 0"):
            pair.ask_all("hang")
        assert not any(process.is_alive() for process in processes)


def test_without_ray_its_constructor_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda _: None)
    with pytest.raises(ImportError, match=r"pip install '\.\[bench\]'"):
        RayActors()
