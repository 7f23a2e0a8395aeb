"""Memory estimates for schedules, experts and attention variants, and their plots."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from paceline.errors import JobError
from paceline.plan import Transformer, describe, transformer
from paceline.plan.estimate.cluster import cluster
from paceline.plan.estimate.memory_use import MemoryUse, by_stage, memory_use
from paceline.plan.estimate.pipeline_stages import local_params, make_stages
from paceline.plan.estimate.step_time import StepEstimator, StepTime
from paceline.plan.estimate.strategy import Strategy, why_invalid
from paceline.plan.estimate.task import Task
from paceline.plan.models.description import Description, Layer
from paceline.plan.report.plots import MEMORY, TIMES
from paceline.plan.search import search

GPT = describe("24,2048,16,2048,51200")
DEEPSEEK = {
    "model_type": "deepseek_v3", "num_hidden_layers": 61, "hidden_size": 7168, "num_attention_heads": 128,
    "intermediate_size": 18432, "vocab_size": 129280, "kv_lora_rank": 512, "q_lora_rank": 1536, "qk_rope_head_dim": 64,
    "qk_nope_head_dim": 128, "v_head_dim": 128, "moe_intermediate_size": 2048, "n_routed_experts": 256,
    "n_shared_experts": 1, "num_experts_per_tok": 8, "first_k_dense_replace": 3,
}  # fmt: skip


def config(folder: Path, table: dict[str, object], sequence: int) -> Description:
    path = folder / "config.json"
    path.write_text(json.dumps(table))
    return describe(str(path), sequence)


def kept(schedule: str, chunks: int = 1, stages: int = 4, micro_batches: int = 16) -> list[float]:
    """Activations of each stage, in those of one micro-batch."""
    task = Task(GPT, micro_batches, cluster("a100", stages))
    one = memory_use(Task(GPT, 1, cluster("a100", 1)), Strategy()).activations / stages
    uses = by_stage(task, Strategy(pipeline=stages, schedule=schedule, chunks=chunks))  # type: ignore[arg-type]
    return [use.activations / one for use in uses]


def test_micro_batches_in_flight_by_schedule() -> None:
    """Interleaved, of p = 4 stages of v = 3 chunks: 2(p − r − 1) + (v − 1)p + 1 chunks, which are 15, 13, 11 and 9."""
    assert kept("1f1b") == pytest.approx([4, 3, 2, 1])
    assert kept("gpipe") == pytest.approx([16] * 4)
    assert kept("zero-bubble") == pytest.approx([4] * 4)
    assert kept("interleaved", 3) == pytest.approx([15 / 3, 13 / 3, 11 / 3, 9 / 3])
    assert kept("interleaved", 3, micro_batches=4) == pytest.approx([4, 4, 11 / 3, 3])


def test_recomputing_keeps_inputs_that_sequence_parallelism_divides() -> None:
    task = Task(GPT, 8, cluster("a100", 8))
    whole, divided = (
        memory_use(task, Strategy(tensor=8, recompute="full", sequence_parallel=parallel)).activations
        for parallel in (False, True)
    )
    assert whole == 24 * 2 * 2048 * 2048 == 8 * divided


def test_experts_keep_copies_of_their_tokens() -> None:
    """By hand, in 16 bits: norm and router 4h, and for each of k experts 4h for what goes in and out, and its MLP."""
    s, h, k, inner = 1024, 512, 4, 128
    shape = Transformer(2, h, 8, s, 1000, ffn=inner, experts=16, experts_per_token=k, gated=True)
    by_kind = transformer(shape).by_kind
    assert by_kind["experts"].kept_bytes == s * (4 * h + k * (4 * h + 8 * inner))
    uses = [
        memory_use(Task(transformer(shape), 8, cluster("a100", 8), expert_load=load), Strategy(data=8, expert=8))
        for load in (1.0, 2.0)
    ]
    assert uses[1].activations - uses[0].activations == 2 * s * k * (4 * h + 8 * inner)


def test_latent_attention_is_split_like_any_other(tmp_path: Path) -> None:
    """A DeepSeek model: all devices together hold it once, but for what makes latent vectors, and its dense layers lie
    on the first stages."""
    model = config(tmp_path, DEEPSEEK, 4096)
    layers = (3, *[4] * 14, 2)
    plan = Strategy(2, 16, 32, expert=32, shard=1, sequence_parallel=True, recompute="full", layers=layers)
    task = Task(model, 1024, cluster("h100", 1024))
    assert why_invalid(plan, task) is None
    stages = [local_params(model, plan, stage) for stage in make_stages(16, 61, layers)]
    twice = 61 * 7168 * (1536 + 512 + 64)
    assert sum(2 * (each.dense + 32 * each.expert) for each in stages) == pytest.approx(
        model.parameters + twice, rel=1e-5
    )
    assert stages[0].expert == 0 < stages[1].expert
    assert max(use.total for use in by_stage(task, plan)) == memory_use(task, plan).total
    found = search(task, {"pipeline": 16, "expert": 32}, keep=1)
    assert found.plans[0].strategy.expert == 32


def test_sliding_windows_skip_distant_tokens(tmp_path: Path) -> None:
    """At a window w of s tokens, (s − w)²/2 of s²/2 pairs; beyond the sequence it changes nothing."""
    mistral = {
        "model_type": "mistral", "num_hidden_layers": 32, "hidden_size": 4096, "num_attention_heads": 32,
        "num_key_value_heads": 8, "intermediate_size": 14336, "vocab_size": 32000, "max_position_embeddings": 32768,
    }  # fmt: skip
    near, far = (config(tmp_path, mistral | {"sliding_window": window}, 16384) for window in (4096, None))
    assert far.forward_flops - near.forward_flops == pytest.approx(32 * 4 * 16384**2 * 4096 * 9 / 16)
    steps = [StepEstimator(Task(each, 8, cluster("h100", 8))).step(Strategy(data=8, shard=3)) for each in (near, far)]
    assert steps[0].compute_s < steps[1].compute_s
    short = [config(tmp_path, mistral | {"sliding_window": window}, 4096) for window in (4096, None)]
    assert short[0].forward_flops == short[1].forward_flops
    other = {"model_type": "gemma2", "num_hidden_layers": 26, "hidden_size": 2304, "num_attention_heads": 8,
             "num_key_value_heads": 4, "intermediate_size": 9216, "vocab_size": 256000}  # fmt: skip
    for more, layers in (({}, 13), ({"layer_types": ["sliding_attention"] * 5 + ["full_attention"] * 21}, 5)):
        shape = config(tmp_path, other | more, 8192).shape
        assert shape is not None
        assert (shape.window, shape.windowed) == (4096, layers)


def test_an_oversized_batch_is_rejected() -> None:
    with pytest.raises(JobError, match="give 1 to 1,000,000,000 examples"):
        Task(GPT, 10**30, cluster("a100", 8))


def test_a_colour_means_one_thing_and_nothing_is_left_out() -> None:
    for kinds, parts in ((TIMES, StepTime._fields), (MEMORY, MemoryUse._fields[1:])):
        shown = [part for names, _ in kinds.values() for part in names]
        assert sorted(shown) == sorted(part.removesuffix("_s") for part in parts)
    meanings: dict[str, set[str]] = {}
    for name, (_, colour) in [*TIMES.items(), *MEMORY.items()]:
        meanings.setdefault(colour, set()).add(name)
    assert all(len(names) == 1 for names in meanings.values()), meanings


def test_frozen_parameters_are_neither_exchanged_nor_updated() -> None:
    """As where a large model is only adapted: weights alone are held of them."""
    layers = (Layer("base", "linear", 10**9, 2e9, 4e3), Layer("top", "linear", 10**6, 2e6, 4e3))
    whole = Description("all", layers)
    frozen = replace(whole, layers=(replace(layers[0], frozen=10**9), layers[1]))
    tasks = [Task(model, 64, cluster("a100", 8)) for model in (whole, frozen)]
    uses = [memory_use(task, Strategy(data=8, micro_batch=8)) for task in tasks]
    assert uses[0].weights == uses[1].weights
    for kind in ("gradients", "master", "optimizer"):
        assert getattr(uses[1], kind) == pytest.approx(getattr(uses[0], kind) / 1001)
    steps = [StepEstimator(task).step(Strategy(data=8, micro_batch=8)) for task in tasks]
    assert steps[1].data_s < steps[0].data_s / 10
    assert steps[1].optimizer_s < steps[0].optimizer_s / 10
