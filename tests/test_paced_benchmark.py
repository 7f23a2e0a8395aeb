"""The stand-in model and the arithmetic of `python -m benchmarks paced`. Nothing timed is asserted."""

import importlib.util
import shlex
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch

from benchmarks import report, summaries
from benchmarks.paced import comparison, jobs
from benchmarks.paced.comparison import compare, summary, worst_first
from benchmarks.paced.cpu_time import CpuSampler
from benchmarks.paced.model import PacedModel
from benchmarks.paced.runs import Measurement, final_sum, printed_speedup, printed_step_s, program_command
from benchmarks.paced.workload import Workload
from benchmarks.pooled.runs import CommandFailed
from paceline.links.emulation import namespaces

REPLAYED = {scenario.job: name for name, scenario in jobs.SCENARIOS.items() if scenario.job.step_s}


def measurement(step_s: float, command_s: float = 30, loss: float = 4, output: str = "") -> Measurement:
    return Measurement(
        steps_s=[9, step_s, step_s],
        start_s=1,
        command_s=command_s,
        hosts_cpu_s=[step_s / 4, step_s / 8],
        loss=loss,
        gradient_norm=2,
        ways=["--turns 4,4"],
        output=output,
    )


@pytest.mark.parametrize("name", REPLAYED.values())
def test_the_model_has_the_published_tensors_and_the_modules_of_a_peft_llama(name: str) -> None:
    job = jobs.SCENARIOS[name].job
    with torch.device("meta"):
        model = PacedModel(job)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    assert len(trained) == job.tensors
    assert sum(parameter.numel() for parameter in trained) == job.parameters
    assert {parameter.dtype for parameter in trained} == {getattr(torch, job.dtype)}
    # A Llama layer has 13 modules, and PEFT adds 10 for each pair of trained tensors.
    assert sum(len(list(layer.modules())) for layer in model.layers) == 13 * job.layers + 5 * job.tensors


def test_the_gradient_of_a_batch_is_the_mean_of_its_rows_gradients() -> None:
    model = PacedModel(jobs.PEFT._replace(layers=2, width=8, parameters=64, tensors=4, step_s=1e-6))
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]

    def gradient(tokens: torch.Tensor) -> torch.Tensor:
        return torch.cat(torch.autograd.grad(model(tokens, tokens)["loss"], trained))

    batch = torch.arange(6).view(2, 3)
    first, second = map(gradient, batch.split(1))
    assert not torch.allclose(first, second)
    torch.testing.assert_close(gradient(batch), (first + second) / 2)


def test_fewer_rows_shorten_a_pass_only_down_to_its_least_time() -> None:
    assert jobs.TORCHTUNE.pass_s(1) == jobs.TORCHTUNE.step_s / 2
    assert [jobs.PEFT.pass_s(rows) for rows in (1, 2, 4)] == pytest.approx([0.098, 0.098, 0.117])


@pytest.mark.parametrize(
    ("words", "speedup"),
    [("about 1.4 times as fast as", 1.4), ("about 2.0 times slower", 0.5), ("about as fast", 1), ("as fast", None)],
)
def test_the_printed_speedup_is_read(words: str, speedup: float | None) -> None:
    assert printed_speedup(f"A step took 1 s, {words}") == speedup


def test_the_printed_step_is_read() -> None:
    assert printed_step_s("A step took\n1.99 s. Around step 4 it took 3 s, about as fast as") == 1.99
    assert printed_step_s("run folder: runs/paced") is None


def test_measurements_reach_both_tables(tmp_path: Path) -> None:
    assert "has not been run" in summaries.table("gpu_pace", tmp_path)
    ours = measurement(2, 21, output="A step took 2.1 s, about 2.4 times as fast")
    measured = {"plain": [measurement(4, 20)], "ddp": [measurement(3, 19)], "paceline": [ours]}
    rows = worst_first(compare("deep", jobs.SCENARIOS["deep"], measured))
    assert [(row["name"].removeprefix("`deep`, "), row["ratio"], row["passed"]) for row in rows] == [
        ("outside the steps: paceline / DDP", 1.5, False),
        ("error of the printed speed-up / 10%", 2, False),
        ("a step: DDP / paceline", 1.5, True),
        ("error of the printed step / 10%", 0.5, True),
        ("largest error of a loss or gradient norm / 0.1%", 0, True),
        ("a step: one process / paceline", 2, None),
        ("outside the steps: paceline / one process", 1.875, None),
        ("CPU time in a step: paceline / one process", 0.5, None),
        ("CPU time in a step: paceline / DDP", 0.6667, None),
        ("step: printed / measured", 1.05, None),
        ("speed-up: printed / measured", 1.2, None),
    ]
    assert "the hosts of paceline use 0.50 + 0.25 s" in rows[0]["how"]
    assert list(summary(measured))[-2:] == [
        "paceline: a step 2.000 s, outside the steps 15.0 s, CPU in a step 0.75 s (0.50 + 0.25)",
        "paceline printed a step of 2.1 s (measured 2 s) and a speed-up of 2.4 × (measured 2.00 ×)",
    ]
    report.store("paced", rows, results=tmp_path)
    assert "4,4`" in report.stored_section("paced", tmp_path)
    assert "| `deep` | 4 s | – | **2.00×** (one run) | **1.50×** (one run) |" in summaries.table("gpu_pace", tmp_path)


@pytest.mark.parametrize(
    ("changes", "last"),
    [
        ([], "exact"),
        (["now takes 8 bits", "now\n  takes 2 bits"], "2 bits"),
        (["now takes 4 bits", "is exact now"], "exact"),
    ],
)
def test_the_last_sum_of_auto_is_read(changes: list[str], last: str) -> None:
    assert final_sum("\n".join(f"codec: the gradient sum {change}" for change in changes)) == last


def test_the_results_of_compressed_sides_are_not_compared() -> None:
    def runs(step_s: float, loss: float) -> list[Measurement]:
        return [measurement(step_s, loss=loss, output="codec: the gradient sum now takes 4 bits")]

    name = "diffusers_flux1_qlora_100mbit"
    measured = {"plain": runs(4, 1), "bf16": runs(3, 2), "powersgd": runs(1, 3), "paceline": runs(2, 4)}
    rows = list(compare(name, jobs.SCENARIOS[name], measured))
    assert [row["ratio"] for row in rows if ", a step:" in row["name"]] == [2, 1.5, 0.5]
    assert [(row["ratio"], row["passed"]) for row in rows if row["target"]] == [(2, True)]
    assert "`--codec auto` was 4 bits in 1 of 1 runs" in rows[0]["how"]


def test_the_worst_scenario_comes_first_and_a_failure_keeps_the_other_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    slow_steps_s = {"all_weights": 2, "eight_hosts_100mbit": 1}

    def measure(name: str, scenario: jobs.Scenario, side: str) -> Measurement:
        if name == "deep_lightning":
            raise CommandFailed("out of memory")
        return measurement(slow_steps_s.get(name, 1) if side == "paceline" else 1)

    monkeypatch.setattr(comparison, "measure", measure)
    rows: list[report.Row] = []
    with pytest.RaisesGroup(pytest.RaisesExc(CommandFailed, match="deep_lightning")):
        rows.extend(comparison.paced_loops())
    assert [row["name"] for row in rows if row["passed"] is False] == [
        "`eight_hosts_100mbit`, a step: one process / paceline",
        "`all_weights`, a step: paceline without `--codec` / paceline",
    ]
    assert rows[0]["name"].startswith("`eight_hosts_100mbit`")
    assert {row["name"].split("`")[1] for row in rows} == jobs.LOOP_SCENARIOS.keys() - {"deep_lightning"}


@pytest.mark.parametrize("hosts", range(2, jobs.MAX_HOSTS + 1))
def test_the_ranks_of_ddp_take_the_rows_of_one_process_on_any_number_of_hosts(hosts: int) -> None:
    for scenario in jobs.SCENARIOS.values():
        assert scenario.on_hosts(scenario.hosts) == scenario
        job = scenario.on_hosts(hosts).job
        passes, rows = job.part_of_a_rank(hosts)
        assert hosts * passes * rows == job.passes * job.rows
        assert job.pass_s(job.rows) == pytest.approx(scenario.job.pass_s(job.rows))


@pytest.mark.parametrize("loop", jobs.LOOPS)
def test_each_loop_has_a_program_that_understands_its_command(loop: str, monkeypatch: pytest.MonkeyPatch) -> None:
    scenario = jobs.SCENARIOS["peft_3b_lora"]._replace(loop=loop).on_hosts(6)
    _python, _flag, module, *arguments = shlex.split(program_command("peft_3b_lora", scenario, "ddp"))
    assert importlib.util.find_spec(module)
    monkeypatch.setattr(sys, "argv", [module, *arguments])
    monkeypatch.setenv("GPU_SPEED", "1")
    workload = Workload()
    assert (workload.mode, workload.passes, workload.rows) == ("ddp", 1, 2)


@pytest.mark.skipif(bool(namespaces.why_unavailable()), reason="It needs network namespaces.")
def test_cpu_time_counts_for_the_host_of_a_process_also_after_it_has_ended() -> None:
    burn = "import time\nwhile time.process_time() < 0.1: pass\nprint(flush=True)\ninput()"
    with namespaces.star(2, 1e9) as hosts:
        cpu = CpuSampler(hosts)
        cpu.sample()
        with namespaces.inside(hosts[1]):
            process = subprocess.Popen([sys.executable, "-c", burn], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        with process:
            assert process.stdout is not None
            process.stdout.readline()
            cpu.sample()
            process.communicate(b"\n")
        cpu.sample()
    idle_s, busy_s = cpu.between(0, time.monotonic())
    assert idle_s == 0
    assert busy_s > 0.05
