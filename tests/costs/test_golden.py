"""The formulas against published and worked figures (tests/golden)."""

import csv
import math
from collections.abc import Iterator
from pathlib import Path

import pytest

from paceline.costs import activations, compute, memory, pipeline
from paceline.costs.units import Bytes, Count, Flops, FlopsPerSecond, Seconds
from paceline.plan.calc.command import TOPICS
from paceline.plan.calc.registry import ENTRIES

GOLDEN = Path(__file__).parents[1] / "golden"
A100, H100 = 312e12, 989.5e12
"""Dense peaks in 16 bits, of the vendors' data sheets."""

WORKED = {
    "weights_memory": ("weights-memory", "weights"),
    "training_state_memory": ("training-memory", "total"),
    "state_per_server": ("training-memory", "per_server"),
    "ideal_compute_time": ("ideal-time", "time"),
    "transfer_time": ("transfer-time", "time"),
    "global_batch": ("global-batch", "batch"),
    "scaled_learning_rate": ("learning-rate", "rate"),
    "pipeline_time": ("pipeline", "time"),
    "pipeline_speedup": ("pipeline", "speedup"),
    "pipeline_utilisation": ("pipeline", "utilisation"),
    "activation_memory": ("activation-memory", "kept"),
    "scaled_gradient": ("loss-scale", "scaled_gradient"),
    "speedup": ("speedup", "speedup"),
    "efficiency": ("speedup", "efficiency"),
    "parallel_overhead": ("speedup", "overhead"),
    "push_pull_volume": ("push-pull", "volume"),
}
UNITS = {"bytes": 1, "MB": 1e6, "days": 86400, "s": 1, "ms": 1e-3, "examples": 1, "1": 1, "processor-minutes": 60}
MORE = {
    "push_pull_volume": {"link": "1 Gbit/s"},
    "pipeline_speedup": {"stage_time": "1 s"},
    "pipeline_utilisation": {"stage_time": "1 s"},
}


def rows(name: str) -> Iterator[dict[str, str]]:
    with (GOLDEN / name).open() as file:
        yield from csv.DictReader(file)


def printed(value: float, text: str) -> bool:
    """Whether a value, rounded to the digits of a printed figure, is that figure."""
    number, _, power = text.partition("e")
    half = 0.5 * 10.0 ** (int(power or 0) - len(number.partition(".")[2]))
    return abs(value - float(text)) <= half * (1 + 1e-9)


@pytest.mark.parametrize("row", list(rows("worked_examples.csv")), ids=lambda row: row["quantity"])
def test_worked_examples(row: dict[str, str]) -> None:
    assert TOPICS
    given = dict(item.split("=") for item in row["inputs"].split(","))
    if row["quantity"] in ("training_state_memory", "state_per_server"):
        assert given.pop("bytes_per_parameter") == "16"  # AdamW in mixed precision, the default
    name, line = WORKED[row["quantity"]]
    answer = ENTRIES[name].run(**given, **MORE.get(row["quantity"], {}))
    value = float(answer[line]) / UNITS[row["unit"]]
    assert printed(value, row["expected"]) or math.isclose(value, float(row["expected"]), rel_tol=1e-12)


@pytest.mark.parametrize("row", list(rows("zero_model_states_GB.csv")), ids=lambda row: f"{row['model']}-{row['DP']}")
def test_zero_states(row: dict[str, str]) -> None:
    parameters = {"7.5B": "7.5B", "128B": "128B", "1T": "1T"}[row["model"]]
    whole = memory.states(Count(parameters))
    for stage, column in enumerate(("baseline_16P", "Pos", "Pos+g", "Pos+g+p")):
        found = memory.sharded(whole, Count(row["DP"]), Count(stage)).total / 1e9
        assert abs(found - float(row[column])) <= 0.005 + 1e-9, column


@pytest.mark.parametrize("row", list(rows("korthikanti2022_memory_GiB.csv")), ids=lambda row: row["model"])
def test_activation_and_state_memory(row: dict[str, str]) -> None:
    layers, hidden, heads, tensor, stages, chunks, micro = (
        Count(row[key]) for key in ("layers", "hidden", "heads", "TP", "PP", "vpp", "micro")
    )
    parameters = Count(12 * layers * hidden**2)  # the table counts the layers alone, at 18 bytes each
    assert printed(Bytes(parameters * 18 / (tensor * stages)).gib, row["par_opt_18B_GiB"])
    cases = {
        "act_none": (False, "none"),
        "act_seq": (True, "none"),
        "act_sel": (False, "selective"),
        "act_seqsel": (True, "selective"),
        "act_full2sbh": (False, "full"),
    }
    for column, (sequence_parallel, recompute) in cases.items():
        each = activations.layer(micro, Count(2048), hidden, heads, tensor, sequence_parallel, recompute)
        assert printed(activations.first_stage(each, layers, stages, chunks).gib, row[column]), column


@pytest.mark.parametrize("row", list(rows("megatron2021_table1.csv")), ids=lambda row: row["params_B"])
def test_megatron_parameters_and_peak(row: dict[str, str]) -> None:
    found = compute.gpt_parameters(Count(row["layers"]), Count(row["hidden"]), Count(51200), Count(2048)) / 1e9
    assert printed(found, row["params_B"]) or found == pytest.approx(float(row["params_B"]), rel=0.015)
    work = Flops(float(row["tflops_gpu"]) * 1e12)
    assert printed(100 * compute.utilisation(work, Seconds(1), FlopsPerSecond(A100)), row["pct_peak"])


@pytest.mark.parametrize("row", list(rows("megatron2021_table2.csv")), ids=lambda row: f"{row['scheme']}-{row['gpus']}")
def test_megatron_days_from_flops(row: dict[str, str]) -> None:
    """Operations of 300 billion tokens, with full recomputation, at the achieved rate: the days that are printed."""
    layers, hidden = {"174.6": (96, 12288), "529.6": (105, 20480)}[row["params_B"]]
    batch = Count(row["batch"])
    each = compute.gpt_flops(batch, Count(2048), Count(layers), Count(hidden), Count(51200), "full")
    total = Flops(each * 300e9 / (batch * 2048))
    time = compute.days(total, FlopsPerSecond(float(row["tflops_gpu"]) * 1e12), Count(row["gpus"]))
    assert time / 86400 == pytest.approx(float(row["days_300B"]), rel=0.015)


@pytest.mark.parametrize("row", list(rows("korthikanti2022_table5.csv")), ids=lambda row: row["model"])
def test_mfu_of_measured_iterations(row: dict[str, str]) -> None:
    model = compute.gpt_flops(
        Count(row["batch"]), Count(2048), Count(row["layers"]), Count(row["hidden"]), Count(51200)
    )
    time = Seconds(float(row["iter_s_seq+sel"]))
    found = 100 * compute.utilisation(model, time, FlopsPerSecond(A100), Count(row["gpus"]))
    assert found == pytest.approx(float(row["MFU_pct"]), rel=0.006)  # the times have two decimals


SHAPES = {
    "125m": (12, 768), "350m": (24, 1024), "760m": (24, 1536), "1b": (24, 2048), "3b": (32, 2560), "7b": (32, 4096),
    "13b": (40, 5120), "30b": (48, 7168), "70b": (80, 8192),
}  # fmt: skip


def test_mfu_of_mpt_from_throughput() -> None:
    """Every row of the table within 0.1% of its MFU."""
    seen = 0
    for row in rows("mosaic_mpt_fsdp.csv"):
        layers, hidden = SHAPES[row["Model"]]
        peak = (H100 if row["GPU"].startswith("h100") else A100) * (2 if row["Precision"] == "amp_fp8" else 1)
        answer = ENTRIES["mfu"].run(
            parameters=row["NumParams"],
            layers=layers,
            hidden=hidden,
            sequence=row["SeqLen (T)"],
            tokens_per_s=row["Throughput (T/s)"],
            peak=FlopsPerSecond(peak),
            devices=row["# GPUs"],
        )
        assert 100 * answer["mfu"] == pytest.approx(float(row["MFU"]), rel=0.001)
        seen += 1
    assert seen > 100


@pytest.mark.parametrize("row", list(rows("gpipe_table2_amoebanet.csv")), ids=lambda row: f"K{row['K']}-M{row['M']}")
def test_no_pipeline_beats_the_ideal_formula(row: dict[str, str]) -> None:
    """Speed-ups against the same pipeline's slowest setting stay below those of equal stages without overheads."""
    stages, micro_batches = Count(row["K"]), Count(row["M"])
    base = pipeline.speedup(Count(2), Count(1))
    ideal = pipeline.speedup(stages, micro_batches) / base
    assert float(row["torchgpipe_speedup_P40"]) <= ideal * 1.01


def test_a_published_row_that_does_not_multiply_is_seen() -> None:
    """405 B parameters on 16,384 GPUs: one printed data-parallel degree is not GPUs / (TP CP PP)."""
    wrong = [
        row
        for row in rows("llama3_405b_table4.csv")
        if int(row["TP"]) * int(row["CP"]) * int(row["PP"]) * int(row["DP_printed_v1"]) != int(row["gpus"])
    ]
    assert len(wrong) == 1
    (row,) = wrong
    assert int(row["gpus"]) // (int(row["TP"]) * int(row["CP"]) * int(row["PP"])) == int(row["DP_consistent"])


@pytest.mark.parametrize("row", list(rows("chinchilla_table3.csv")), ids=lambda row: row["params"])
def test_operations_of_compute_optimal_training(row: dict[str, str]) -> None:
    found = compute.training_flops(Count(row["params"]), Count(row["tokens"]))
    assert found == pytest.approx(float(row["flops"]), rel=0.05)  # tokens are printed with one decimal
