"""The stand-in model and the arithmetic of `python -m benchmarks paced`. Nothing timed is asserted."""

from pathlib import Path

import pytest
import torch

from benchmarks import report, summaries
from benchmarks.paced import jobs
from benchmarks.paced.comparison import compare
from benchmarks.paced.model import PacedModel
from benchmarks.paced.runs import Measurement, final_sum, printed_speedup


@pytest.mark.parametrize("name", [name for name, scenario in jobs.SCENARIOS.items() if scenario.job.step_s])
def test_the_model_has_the_published_tensors_and_the_modules_of_a_peft_llama(name: str) -> None:
    job = jobs.SCENARIOS[name].job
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


def test_measurements_reach_both_tables(tmp_path: Path) -> None:
    def runs(step_s: float, command_s: float) -> list[Measurement]:
        return [Measurement([9, step_s, step_s], 1, command_s, 4, 2, ["--turns 4,4"], "about 2.4 times as fast")]

    assert "has not been run" in summaries.table("gpu_pace", tmp_path)
    measured = {"plain": runs(4, 20), "ddp": runs(3, 19), "paceline": runs(2, 21)}
    rows = list(compare("deep", jobs.SCENARIOS["deep"], measured))
    assert [row["ratio"] for row in rows] == [2, 1.5, 1.5, 1.2, 2, 0]
    assert [row["passed"] for row in rows] == [None, True, False, None, False, True]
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


def test_compressed_sides_are_compared_only_by_their_steady_steps() -> None:
    def runs(step_s: float, loss: float) -> list[Measurement]:
        return [Measurement([9, step_s, step_s], 1, 30, loss, 2, [], "codec: the gradient sum now takes 4 bits")]

    name = "diffusers_flux1_qlora_100mbit"
    measured = {"plain": runs(4, 1), "bf16": runs(3, 2), "powersgd": runs(1, 3), "paceline": runs(2, 4)}
    rows = list(compare(name, jobs.SCENARIOS[name], measured))
    assert [(row["ratio"], row["passed"]) for row in rows] == [(2, True), (1.5, None), (0.5, None)]
    assert "`--codec auto` was 4 bits in 1 of 1 runs" in rows[0]["how"]
