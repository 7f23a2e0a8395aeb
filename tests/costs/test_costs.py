"""Invariants and input errors of the cost formulas and `paceline calc`."""

import contextlib
import inspect
import itertools
import json
import math
import operator
import random
import re
import statistics
import subprocess
import sys

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from paceline import cli
from paceline.costs import (
    activations,
    codecs,
    collectives,
    compute,
    learning,
    local_steps,
    memory,
    money,
    pipeline,
    recompute,
    reliability,
    stragglers,
    transfer,
    units,
)
from paceline.costs.units import BitsPerSecond, Bytes, Count, Flops, Money, Number, Seconds, Share, UnitError
from paceline.errors import JobError
from paceline.plan.calc.command import TOPICS
from paceline.plan.calc.input_help import INPUT_HELP
from paceline.plan.calc.registry import ENTRIES

counts = st.integers(1, 4096).map(Count)
sizes = st.floats(1, 1e15).map(Bytes)
rates = st.floats(1e3, 1e13).map(BitsPerSecond)
times = st.floats(0, 1e3).map(Seconds)

OPTIMIZERS = {
    "SGD": (torch.optim.SGD, {}),
    "SGD+momentum": (torch.optim.SGD, {"momentum": 0.9}),
    "Adam": (torch.optim.Adam, {}),
    "AdamW": (torch.optim.AdamW, {}),
    "Adam+amsgrad": (torch.optim.Adam, {"amsgrad": True}),
    "AdamW+amsgrad": (torch.optim.AdamW, {"amsgrad": True}),
    "NAdam": (torch.optim.NAdam, {}),
    "RAdam": (torch.optim.RAdam, {}),
    "Adamax": (torch.optim.Adamax, {}),
    "Adagrad": (torch.optim.Adagrad, {}),
    "Adadelta": (torch.optim.Adadelta, {}),
    "RMSprop": (torch.optim.RMSprop, {}),
    "RMSprop+momentum": (torch.optim.RMSprop, {"momentum": 0.9}),
    "RMSprop+centered": (torch.optim.RMSprop, {"centered": True}),
    "RMSprop+momentum+centered": (torch.optim.RMSprop, {"momentum": 0.9, "centered": True}),
    "Rprop": (torch.optim.Rprop, {}),
    "ASGD": (torch.optim.ASGD, {}),
    "SparseAdam": (torch.optim.SparseAdam, {}),
    "Muon": (getattr(torch.optim, "Muon", None), {}),
    "Adafactor": (torch.optim.Adafactor, {}),
}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_slots_are_what_torch_allocates(name: str) -> None:
    cls, options = OPTIMIZERS[name]
    if cls is None:
        pytest.skip("this torch has no Muon")
    parameter = torch.nn.Parameter(torch.ones(8, 16))
    dense = torch.full((8, 16), 0.1)
    optimizer = cls([parameter], lr=0.01, **options)
    parameter.grad = dense.to_sparse() if name == "SparseAdam" else dense
    optimizer.step()
    state = optimizer.state[parameter]
    elements = sum(v.numel() for v in state.values() if isinstance(v, torch.Tensor) and v.shape == parameter.shape)
    assert elements == memory.slots(name) * parameter.numel()


def test_slots_of_a_full_history() -> None:
    parameter = torch.nn.Parameter(torch.linspace(1, 2, 64, dtype=torch.float64))
    optimizer = torch.optim.LBFGS([parameter], lr=0.01, max_iter=150, tolerance_grad=0, tolerance_change=0)

    def closure() -> torch.Tensor:
        optimizer.zero_grad()
        loss = parameter.pow(4).mul(torch.arange(1, 65)).sum()
        loss.backward()
        return loss

    optimizer.step(closure)
    state = optimizer.state[parameter]
    held = [*state.values(), *state["old_dirs"], *state["old_stps"]]
    elements = sum(v.numel() for v in held if isinstance(v, torch.Tensor) and v.shape == parameter.shape)
    assert elements == memory.slots("LBFGS") * parameter.numel()
    assert set(memory.SLOTS) == {*OPTIMIZERS, "LBFGS"}


@given(counts, st.sampled_from(list(memory.SLOTS)), st.sampled_from(list(memory.WIDTHS)), counts)
def test_a_higher_stage_never_takes_more(
    parameters: Count, optimizer: str, precision: memory.Precision, ways: Count
) -> None:
    whole = memory.states(parameters, optimizer, precision)
    totals = [memory.sharded(whole, ways, Count(stage)).total for stage in range(4)]
    assert totals == sorted(totals, reverse=True)
    assert totals[0] == whole.total
    assert totals[3] == pytest.approx(whole.total / ways)


@given(sizes, rates, times, counts)
def test_twice_the_bandwidth_is_never_slower(
    payload: Bytes, link: BitsPerSecond, latency: Seconds, ranks: Count
) -> None:
    twice = BitsPerSecond(2 * link)
    for operation in (
        collectives.ring_all_reduce,
        collectives.halving_all_reduce,
        collectives.direct_all_reduce,
        collectives.tree_all_reduce,
        collectives.all_gather,
        collectives.reduce_scatter,
        collectives.broadcast,
        collectives.all_to_all,
    ):
        assert operation(payload, ranks, twice, latency) <= operation(payload, ranks, link, latency)
    assert transfer.time_s(payload, twice, latency) <= transfer.time_s(payload, link, latency)
    slow, fast = (transfer.push_pull(ranks, Count(2), payload, payload, each, latency) for each in (link, twice))
    assert fast <= slow


@given(sizes, rates, times, counts)
def test_collectives_agree_with_each_other(payload: Bytes, link: BitsPerSecond, latency: Seconds, ranks: Count) -> None:
    """A ring all-reduce is a reduce-scatter and an all-gather; alone, nothing moves."""
    halves = collectives.reduce_scatter(payload, ranks, link, latency)
    halves += collectives.all_gather(payload, ranks, link, latency)
    assert collectives.ring_all_reduce(payload, ranks, link, latency) == pytest.approx(halves)
    assert collectives.ring_all_reduce(payload, Count(1), link, latency) == 0
    assert collectives.tree_all_reduce(payload, Count(1), link, latency) == 0
    time = collectives.ring_all_reduce(payload, ranks, link)
    if time:
        assert collectives.bus_bandwidth(payload, time, ranks) == pytest.approx(link.bytes_per_s)


@given(sizes, rates, rates, times, counts)
def test_hosts_and_servers_at_their_limits(
    payload: Bytes, link: BitsPerSecond, other: BitsPerSecond, latency: Seconds, ranks: Count
) -> None:
    """One rank a host, or one host, is a flat ring; servers in all workers move what a ring does, one server in one of
    them all but its own worker's part."""
    ring = collectives.ring_all_reduce(payload, ranks, link, latency)
    one = Count(1)
    assert collectives.hierarchical_all_reduce(payload, one, ranks, other, link, latency, latency) == ring
    assert collectives.hierarchical_all_reduce(payload, ranks, one, link, other, latency, latency) == ring
    every, single = (transfer.push_pull(ranks, s, payload, payload, link, placement="colocated") for s in (ranks, one))
    assert every == pytest.approx(collectives.ring_all_reduce(payload, ranks, link))
    assert single == pytest.approx(every * ranks)


@given(st.integers(1, 64).map(Count), st.integers(1, 512).map(Count), st.integers(1, 8).map(Count))
def test_more_micro_batches_never_more_bubble(stages: Count, micro: Count, chunks: Count) -> None:
    more = Count(micro + stages)
    for schedule in ("gpipe", "1f1b", "zero-bubble"):
        assert pipeline.bubble(stages, more, schedule) <= pipeline.bubble(stages, micro, schedule)
    multiple = Count(stages * micro)
    plain, woven = pipeline.bubble(stages, multiple), pipeline.bubble(stages, multiple, "interleaved", chunks)
    assert woven <= plain
    assert pipeline.bubble(stages, micro, "zero-bubble") <= pipeline.bubble(stages, micro)
    assert pipeline.speedup(stages, micro) == pytest.approx(stages * pipeline.utilisation(stages, micro))
    busy = micro * 3.0
    whole = pipeline.time_s(stages, micro, Seconds(3))
    assert whole == pytest.approx(busy * (1 + pipeline.bubble(stages, micro, "gpipe")))
    assert pipeline.uneven_time(micro, (Seconds(3),) * int(stages)) == pytest.approx(whole)


def greedy_zero_bubble(stages: int, micro: int) -> int:
    """Idle time of a pipeline whose stages, whenever free, go backward (b), else forward (f) with no more in flight
    than 1F1B has, else make a weight gradient (w); each takes 1."""
    forward = [[math.inf] * micro for _ in range(stages)]
    backward = [[math.inf] * micro for _ in range(stages + 1)]
    forward.append([0] * micro)  # what the first stage waits for, as its index - 1
    done = [[0, 0, 0] for _ in range(stages)]
    for now in itertools.count():
        if all(w == micro for _, _, w in done):
            return now - 3 * micro
        for i, (f, b, w) in enumerate(done):
            behind = forward[i] if i == stages - 1 else backward[i + 1]
            if b < f and behind[b] <= now:
                backward[i][b], done[i][1] = now + 1, b + 1
            elif f < micro and f - b < stages - i and forward[i - 1][f] <= now:
                forward[i][f], done[i][0] = now + 1, f + 1
            elif w < b:
                done[i][2] += 1
    raise AssertionError


@pytest.mark.parametrize("stages", [1, 2, 4, 7])
def test_the_bubble_of_zero_bubble_is_that_of_a_greedy_schedule(stages: int) -> None:
    for micro in (1, 2, 3, 4, 8, 20):
        found = pipeline.bubble(Count(stages), Count(micro), "zero-bubble")
        assert found == pytest.approx(greedy_zero_bubble(stages, micro) / (3 * micro))


@given(st.lists(st.tuples(st.integers(1, 9), st.integers(1, 9), st.integers(1, 9)), min_size=1, max_size=7))
def test_checkpoints_are_placed_as_exhaustive_search_would(layers: list[tuple[int, int, int]]) -> None:
    inputs, inner, flops = zip(*layers, strict=True)
    chain = (tuple(map(Bytes, inputs)), tuple(map(Bytes, inner)), tuple(map(Flops, flops)))
    n = len(layers)
    options: dict[tuple[int, ...], tuple[int, int]] = {}
    for size in range(n):
        for rest in itertools.combinations(range(1, n), size):
            cuts = (0, *rest, n)
            segments = [sum(inner[a:b]) for a, b in itertools.pairwise(cuts)]
            held = itertools.accumulate(inputs[i] for i in cuts[:-1])
            peak = max(map(operator.add, held, segments))
            options[cuts[:-1]] = (peak, sum(flops[: cuts[-2]]))
    for limit in {peak for peak, _ in options.values()}:
        best = min(again for peak, again in options.values() if peak <= limit)
        found = recompute.place(*chain, Bytes(limit))
        assert float(found.again) == best
        assert float(found.peak) == options[found.kept][0] <= limit
    with pytest.raises(JobError, match="no placement"):
        recompute.place(*chain, Bytes(min(peak for peak, _ in options.values()) - 1))


@pytest.mark.parametrize("law", ["exponential", "uniform", "normal"])
def test_order_statistics_are_those_of_samples(law: stragglers.Law) -> None:
    draw = random.Random(1)
    sample = {
        "exponential": lambda: 10 + draw.expovariate(1 / 3),
        "uniform": lambda: 10 + 3 * draw.random(),
        "normal": lambda: draw.gauss(10, 3),
    }[law]
    for n, k in ((1, 1), (5, 5), (8, 3), (16, 16)):
        seen = statistics.fmean(sorted(sample() for _ in range(n))[k - 1] for _ in range(20_000))
        found = stragglers.expected_kth(Count(n), Count(k), Seconds(10), Seconds(3), law)
        assert found == pytest.approx(seen, rel=0.01)


@pytest.mark.parametrize(("n", "expected"), [(2, math.pi**-0.5), (5, 1.16296), (100, 2.50759), (1000, 3.24144)])
def test_the_largest_of_normals(n: int, expected: float) -> None:
    """Against the tables of Harter 1961."""
    for k, sign in ((n, 1), (1, -1)):
        found = stragglers.expected_kth(Count(n), Count(k), Seconds(10), Seconds(1), "normal")
        assert found - 10 == pytest.approx(sign * expected, abs=1e-5)


@pytest.mark.parametrize("law", ["exponential", "uniform", "normal"])
def test_a_billion_workers_do_not_take_longer_to_work_out(law: stragglers.Law) -> None:
    n, half = Count("1B"), Count("500M")
    middle = stragglers.expected_kth(n, half, Seconds(10), Seconds(1), law)  # the median of the law
    assert middle == pytest.approx(10 + {"exponential": math.log(2), "uniform": 0.5, "normal": 0}[law], abs=1e-6)
    assert stragglers.expected_kth(n, n, Seconds(10), Seconds(1), law) > middle


def test_the_interval_between_checkpoints_is_near_the_best() -> None:
    write, mtbf, machines = Seconds("60 s"), Seconds("1000 d"), Count(100)

    def lost(interval: float) -> float:
        return reliability.lost_share(Seconds(interval), write, Seconds(0), mtbf, machines)

    best = min(range(600, 40_000, 20), key=lost)
    assert reliability.checkpoint_interval(write, mtbf, machines) == pytest.approx(best, rel=0.01)


@given(st.floats(1e-3, 1).map(Share), counts)
def test_speed_up_laws(serial: Share, workers: Count) -> None:
    assert 1 - 1e-9 <= learning.amdahl(serial, workers) <= learning.gustafson(serial, workers) + 1e-9
    assert learning.gustafson(serial, workers) <= workers + 1e-9


def test_sequence_parallelism_divides_all_that_a_layer_keeps() -> None:
    """By every recomputation: each device has its part of the sequence, or of the heads."""
    for kind in ("none", "selective", "full"):
        whole = activations.layer(1, 2048, 4096, 32, recompute=kind)
        assert activations.layer(1, 2048, 4096, 32, 8, True, kind) == pytest.approx(whole / 8)


def test_parts_of_a_count_are_not_rounded_up_for_their_last_digit() -> None:
    for percent in range(1, 101):
        assert codecs.top_k(Count(100), Share(f"{percent}%")) == 6 * percent


def test_coding_pays_below_the_break_even_bandwidth() -> None:
    whole, coded, coding = Bytes("100 MB"), codecs.dense(Count("25M"), "int8"), Seconds("20 ms")
    border = codecs.break_even(whole, coded, coding)
    for link, pays in ((BitsPerSecond(border / 2), True), (BitsPerSecond(border * 2), False)):
        assert (codecs.coded_time(coded, link, coding) < transfer.time_s(whole, link)) is pays
    assert (
        local_steps.share_of_exchange(Seconds(1), Seconds(4), local_steps.cadence(Seconds(1), Seconds(4), Share(0.1)))
        <= 0.1 + 1e-9
    )


@pytest.mark.parametrize(
    ("call", "says"),
    [
        (lambda: transfer.time_s("1 GB", "100 GB/s"), "a rate in bytes, but a rate in bits is expected"),
        (lambda: transfer.time_s("1 Gbit/s", "1 Gbit/s"), "but a size is expected"),
        (lambda: transfer.time_s(1e9, "1 Gbit/s"), "has no unit"),
        (lambda: transfer.time_s("1 GB", "0 bit/s"), "0 bit/s"),
        (lambda: memory.sharded(memory.states("1M"), 4, 4), "ZeRO stage 4"),
        (lambda: memory.states("1M", "Adm"), "optimizer 'Adm'"),
        (lambda: memory.states("1M", "Adam", "fp12"), "precision = 'fp12'"),
        (lambda: memory.weights("1.5", 2), "not a whole number"),
        (lambda: memory.with_margin("1 GB", 1), "margin"),
        (lambda: activations.layer(1, 128, 512, 10, tensor=4), "10 heads over 4"),
        (lambda: activations.first_stage("1 MB", 10, 4), "10 layers over 4"),
        (lambda: pipeline.bubble(4, 6, "interleaved", 2), "6 micro-batches over 4"),
        (lambda: pipeline.time_s(0, 6, "1 s"), "0 stages"),
        (lambda: compute.utilisation("1 PFLOP", "1 s", "1 TFLOP/s"), "above their peak"),
        (lambda: learning.overhead("1 min", "1 s", 2), "beyond 2"),
        (lambda: learning.loss_scale_range(1e-12, 1e6), "no scale"),
        (lambda: codecs.break_even("1 MB", "2 MB", "1 s"), "saves nothing"),
        (lambda: codecs.low_rank(4, 4, 5), "rank 5"),
        (lambda: reliability.survival("0 s", 4, "1 s"), "mtbf = 0"),
        (lambda: compute.gpt_parameters(1, 1e300, 1, 1), "overflows"),
        (lambda: collectives.hierarchical_all_reduce("1 GB", 0, 4, "1 Gbit/s", "1 Gbit/s"), "0 ranks"),
        (lambda: transfer.push_pull(2, 3, "1 GB", "1 GB", "1 Gbit/s", placement="colocated"), "3 colocated"),
        (lambda: pipeline.bubble(4, 8, "1f1b", 2), "2 chunks"),
        (lambda: money.energy("1 h", 1, "1 W", overhead=0.5), "overhead = 0.5"),
        (lambda: Share("5"), "from 0 to 1"),
        (lambda: Money("cheap"), "'cheap' is not an amount of money; write an amount of money as '8.00'"),
        (lambda: Count("8 s"), "'8 s' is a time, but a whole number is expected; write a whole number as '8'"),
        (lambda: stragglers.expected_kth(4, 5, "1 s", "1 s"), "5 of 4"),
        (lambda: money.spot_price("1 h", 1, 1, 0.5, 1), "lost"),
    ],
)  # fmt: skip
def test_invalid_inputs_are_rejected(call, says: str) -> None:  # type: ignore[no-untyped-def]
    with pytest.raises(JobError, match=re.escape(says)):
        call()
    assert issubclass(UnitError, JobError)


EXAMPLES = {
    "weights-memory": "--parameters 7B",
    "training-memory": "--parameters 7B --servers 4",
    "zero": "--parameters 7.5B --devices 64 --stage 2",
    "activations": "--layers 48 --hidden 6144 --heads 64 --sequence 2048 --micro-batch 4 --tensor 8 --vocabulary 51200",
    "activation-memory": "--per-layer 20MB --layers 48 --checkpoints 8",
    "checkpoint-placement": "--limit 34MB --inner 10MB,10MB,10MB --inputs 1MB,1MB,1MB",
    "memory-margin": "--used 72GB",
    "gpt-parameters": "--layers 96 --hidden 12288 --vocabulary 51200 --sequence 2048",
    "gpt-flops": "--batch 4 --sequence 2048 --layers 48 --hidden 6144 --vocabulary 51200 --recompute selective"
    " --time 1.1s --devices 8 --peak 312TFLOP/s",
    "training-flops": "--parameters 70B --tokens 1.4T --rate 400TFLOP/s --devices 1024",
    "mfu": "--parameters 7B --layers 32 --hidden 4096 --sequence 2048 --tokens-per-s 85144 --peak 989.5TFLOP/s"
    " --devices 8",
    "compute-time": "--work 1EFLOP --peak 312TFLOP/s",
    "roofline": "--work 1TFLOP --moved 10GB --peak 100TFLOP/s --bandwidth 1TB/s",
    "transfer-time": "--payload 14GB --link 400Gbit/s --latency 10us",
    "push-pull": "--workers 8 --parameters 7B --link 100Gbit/s --servers 2",
    "all-reduce": "--payload 1GB --ranks 8 --link 100Gbit/s",
    "hierarchical-all-reduce": "--payload 1GB --per-host 8 --hosts 4 --inner 2400Gbit/s --outer 100Gbit/s",
    "collective": "--operation broadcast --payload 1GB --ranks 8 --link 100Gbit/s",
    "matmul": "--rows 256 --inner 512 --columns 1024 --ranks 4",
    "bus-bandwidth": "--payload 1GB --time 10ms --ranks 8",
    "local-step-time": "--compute 100ms --exchange 400ms --every 8",
    "gossip": "--payload 1GB --ranks 8 --link 100Gbit/s",
    "codec": "--elements 25M --codec int8 --coding 20ms",
    "top-k": "--elements 25M --share 1%",
    "low-rank": "--rows 4096 --columns 4096 --rank 4",
    "pipeline": "--stages 4 --micro-batches 8 --stage-time 10ms",
    "uneven-pipeline": "--micro-batches 8 --stage-times 10ms,20ms",
    "pipeline-bubble": "--stages 4 --micro-batches 8 --schedule zero-bubble",
    "global-batch": "--workers 8 --local-batch 32",
    "learning-rate": "--base 0.1 --base-batch 256 --batch 8192 --warmup-steps 1000",
    "speedup": "--one 480min --parallel 75min --workers 8",
    "ideal-time": "--one-worker 64d --workers 16",
    "amdahl": "--serial 5% --workers 16",
    "noise-scale": "--batch 256 --noise-scale 1024 --throughput 1000 --least-steps 1000",
    "loss-scale": "--gradient 3e-8 --loss-scale 1024 --largest 2",
    "waiting": "--workers 8 --spread 10ms --least 100ms --k 6",
    "one-slow-worker": "--workers 4 --slow 5",
    "failures": "--mtbf 1000d --machines 100 --time 54d --write 60s --restart 10min",
    "cost": "--time 7d --devices 1024 --per-hour 2 --discount 60% --lost 10% --tokens 300B --power 700W"
    " --grams-per-kwh 400",
}  # fmt: skip


VARIANTS = [
    "all-reduce --payload 1GB --ranks 1 --link 100Gbit/s --latency 1ms",
    "all-reduce --payload 1GB --ranks 5 --link 100Gbit/s --latency 1ms --sums 10GB/s",
    "hierarchical-all-reduce --payload 1GB --per-host 3 --hosts 1 --inner 80Gbit/s --outer 1Gbit/s --sums 5GB/s",
    "collective --operation broadcast --payload 1GB --ranks 1 --link 100Gbit/s",
    "collective --operation all-gather --payload 1GB --ranks 5 --link 100Gbit/s --latency 1ms",
    "pipeline-bubble --stages 4 --micro-batches 2 --schedule zero-bubble --forward 5ms --backward 9ms",
    "pipeline-bubble --stages 4 --micro-batches 8 --schedule interleaved --chunks 3",
    "push-pull --workers 8 --parameters 7B --link 100Gbit/s --servers 2 --placement colocated --latency 1s",
    "activations --layers 48 --hidden 6144 --heads 64 --sequence 2048 --micro-batch 4 --tensor 8 --stages 4 --chunks 2"
    " --sequence-parallel yes --recompute selective",
    "activations --layers 48 --hidden 6144 --heads 64 --sequence 2048 --micro-batch 4 --tensor 8"
    " --sequence-parallel yes --recompute full",
    "activation-memory --per-layer 20MB --layers 48",
    "gpt-flops --batch 4 --sequence 2048 --layers 48 --hidden 6144 --vocabulary 51200 --recompute full",
    "waiting --workers 8 --spread 10ms --least 100ms --k 6 --law uniform",
    "failures --mtbf 1h --machines 100 --time 54d --write 600s",
    "learning-rate --base 0.1 --base-batch 256 --batch 8192 --rule sqrt --warmup-steps 100 --step 30 --start 0.05",
    "codec --elements 25M --codec fp16 --coding 20ms",
    "training-memory --parameters 7B --precision fp32 --optimizer SGD",
    "zero --parameters 7B --devices 8 --stage 3 --precision bf16",
    "local-step-time --compute 100ms --exchange 400ms --every 8 --workers 8 --spread 10ms",
    "bus-bandwidth --payload 1GB --time 10ms --ranks 8 --operation all-to-all",
]

FACTORS = {name: factor for kind in units.Quantity.__subclasses__() for name, factor in kind.names.items() if kind.unit}
FACTORS["%"] = 0.01
SIGNS = {"×": "*", "−": "-", "²": "**2", "⌈": "ceil(", "⌉": ")", "⌊": "floor(", "⌋": ")", "log₂": "log2", "2^": "2**"}


def worked_out(text: str) -> float:
    """The value of a formula with its numbers put in, as it is printed."""
    for sign, python in SIGNS.items():
        text = text.replace(sign, python)
    text = re.sub(r"(?<=\d),(?=\d{3})", "", text)
    text = re.sub(r"H_(\d+)", lambda found: str(sum(1 / i for i in range(1, int(found[1]) + 1))), text)
    text = re.sub(r"ln (\d+)", r"log(\1)", re.sub(r"√(\d+)", r"sqrt(\1)", text)).replace("√", "sqrt")
    names = "|".join(map(re.escape, sorted(FACTORS, key=len, reverse=True)))
    number = rf"(\d[\d.]*(?:e[+-]?\d+)?) ?({names})(?![\w/(])"
    text = re.sub(number, lambda found: f"({found[1]} * {FACTORS[found[2]]!r})", text)
    return float(eval(text, {**vars(math), "max": max, "min": min}))


@pytest.mark.parametrize("example", [*(f"{name} {flags}" for name, flags in EXAMPLES.items()), *VARIANTS])
def test_what_is_printed_gives_the_result(example: str) -> None:
    name, *words = example.split()
    given = {flag[2:].replace("-", "_"): value for flag, value in zip(words[::2], words[1::2], strict=True)}
    for line in ENTRIES[name].run(**given).lines:
        assert worked_out(line.put_in) == pytest.approx(float(line.value), rel=3e-3, abs=1e-12), line  # four digits


def test_every_calculation_has_an_example_here() -> None:
    assert TOPICS
    assert set(EXAMPLES) == set(ENTRIES)


def test_input_help_is_complete_and_all_used() -> None:
    inputs = {(name, key) for name, item in ENTRIES.items() for key in inspect.signature(item.function).parameters}
    assert all(ENTRIES[name].input_help(key) for name, key in inputs)
    assert set(INPUT_HELP) <= {key for _, key in inputs} | {f"{name}.{key}" for name, key in inputs}


@pytest.mark.parametrize("name", EXAMPLES)
def test_a_calculation_prints_inputs_formulas_and_what_it_leaves_out(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.run(["calc", name, *EXAMPLES[name].split()]) == 0
    text = capsys.readouterr().out
    assert "leaves out: " in text
    assert "source: " in text
    assert cli.run(["calc", name, *EXAMPLES[name].split(), "--json"]) == 0
    table = json.loads(capsys.readouterr().out)
    assert table["results"]
    for line in table["results"]:
        assert line["put_in"]
        assert line["value"] >= 0
        assert f"{line['name']} = {line['shown']}" in text


@pytest.mark.parametrize("name", EXAMPLES)
def test_a_calculation_answers_or_says_what_is_wrong(name: str) -> None:
    """With any one input at 0, tiny or huge."""
    words = EXAMPLES[name].split()
    given = dict(zip([word[2:].replace("-", "_") for word in words[::2]], words[1::2], strict=True))
    for key, text in given.items():
        unit = re.sub(r"^[\d.e-]+", "", text.split(",")[0])
        for number in ("0", "1e-300", "1", "1e15", "1e300"):
            with contextlib.suppress(JobError):
                assert ENTRIES[name].run(**{**given, key: number + unit}).lines


def test_an_input_without_its_partner_is_refused_and_defaults_are_inputs() -> None:
    entry = ENTRIES["cost"]
    given = {"time": "1 d", "devices": "8", "per_hour": "2"}
    with pytest.raises(JobError, match="--grams-per-kwh has no effect without --power"):
        entry.run(**given, grams_per_kwh="400")
    assert entry.inputs(**given) == given
    assert entry.inputs(**given, power="700 W")["overhead"] == 1.1
    for item in ENTRIES.values():
        known = inspect.signature(item.function).parameters
        assert {*item.needs, *item.needs.values()} <= set(known)


def test_more_than_perfect_speed_up_is_answered() -> None:
    answer = ENTRIES["speedup"].run(one="100 min", parallel="10 min", workers="8")
    assert (answer["speedup"], answer["efficiency"]) == (10, 1.25)


def test_the_example_of_the_manual(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["calc", "pipeline", *EXAMPLES["pipeline"].split()]) == 0
    text = capsys.readouterr().out
    assert "110 ms" in text
    assert "2.91 ×" in text
    assert "72.7%" in text


@pytest.mark.parametrize(
    ("argv", "says"),
    [
        ("transfer-time --payload 1GB --link 1GB/s", "but a rate in bits is expected"),
        ("transfer-time --payload 1GB", "--link"),
        ("transfer-time --payload 1GB --lnk 1", "paceline calc transfer-time --help"),
        ("transfer-time --payload", "paceline calc transfer-time --help"),
        ("pipelin --stages 4", "pipeline"),
        ("codec --elements 1M --codec int9", "int8"),
    ],
)
def test_a_wrong_input_is_refused_by_name(argv: str, says: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["calc", *argv.split()]) == 2
    out = capsys.readouterr()
    assert says in out.out + out.err


def test_calc_needs_no_torch() -> None:
    code = (
        "import sys\nfrom paceline import cli\n"
        "assert cli.run(['calc', 'amdahl', '--serial', '5%', '--workers', '16']) == 0\n"
        "assert 'torch' not in sys.modules\n"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert Money(2) == 2
    assert Number("7B") == 7e9
