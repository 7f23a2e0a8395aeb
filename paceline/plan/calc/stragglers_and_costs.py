"""Stragglers, failures and cost."""

from collections.abc import Iterator

from paceline.costs import money, reliability, stragglers
from paceline.costs.stragglers import Law
from paceline.costs.units import NO_TIME, ONE, Count, Money, Number, Ratio, Seconds, Share, Watts
from paceline.plan.calc.registry import Line, entry


@entry(
    source="David and Nagaraja 2003; Lee et al. 2018, arXiv 1512.02673",
    leaves_out="workers that are always slow: see `one-slow-worker`; communication",
)
def waiting(
    workers: Count, spread: Seconds, least: Seconds = NO_TIME, k: Count | None = None, law: Law = "exponential"
) -> Iterator[Line]:
    """Expected time of a step that waits for all workers, or for k of them, when step times are random.

    A worker takes `least` plus noise. `spread` is the noise's mean (exponential), range (uniform) or standard deviation
    (normal).
    """
    formula = {
        "exponential": ("t + s (H_n − H_{n−k})", f"{least} + {spread} × (H_{{n}} − H_{{n−k}})"),
        "uniform": ("t + s k/(n + 1)", f"{least} + {spread} × {{k}} / ({{n}} + 1)"),
        "normal": ("t + s E[k-th of n]", f"{least} + {spread} × E[{{k}}-th of {{n}}]"),
    }[law]
    for name, number in (("all", workers), ("quorum", k)):
        if number is None:
            continue
        value = stragglers.expected_kth(workers, number, least, spread, law)
        rest = workers - number
        put_in = (
            f"{least} + {spread} × (H_{workers} − H_{rest:g})"
            if law == "exponential"
            else formula[1].format(n=workers, k=number)
        )
        yield Line(name, formula[0], put_in, value)
    slower = stragglers.slowdown(workers, least, spread, law)
    one = stragglers.expected_kth(ONE, ONE, least, spread, law)
    every = stragglers.expected_kth(workers, workers, least, spread, law)
    yield Line("slowdown", "all / mean of one", f"{every} / {one}", slower)


@entry(source="counting", leaves_out="communication; the effect of stale or dropped gradients on convergence")
def one_slow_worker(workers: Count, slow: Ratio) -> Iterator[Line]:
    """Relative throughput of each policy with one persistent straggler."""
    n = workers
    f = f"{float(slow):g}"
    yield Line("bsp", "1/f", f"1 / {f}", stragglers.with_one_slow(slow, n, "bsp"))
    yield Line("quorum", "(n − 1)/n", f"({n} − 1) / {n}", stragglers.with_one_slow(slow, n, "quorum"))
    yield Line("asp", "(n − 1 + 1/f)/n", f"({n} − 1 + 1 / {f}) / {n}", stragglers.with_one_slow(slow, n, "asp"))


@entry(
    source="Young 1974; Daly 2006",
    leaves_out="correlated failures; asynchronous checkpoints",
    needs={"restart": "write"},
)
def failures(
    mtbf: Seconds, machines: Count, time: Seconds, write: Seconds | None = None, restart: Seconds = NO_TIME
) -> Iterator[Line]:
    """Failure rate of a multi-machine job, its best checkpoint interval, and the time lost."""
    each = reliability.mean_time_between(mtbf, machines)
    yield Line("between_failures", "MTBF / n", f"{mtbf} / {machines}", each)
    yield Line("failures", "t / M", f"{time} / {each}", reliability.expected_failures(mtbf, machines, time))
    yield Line("none", "exp(−t/M)", f"exp(−{time} / {each})", reliability.survival(mtbf, machines, time))
    if write is not None:
        young = reliability.checkpoint_interval(write, mtbf, machines)
        yield Line("interval", "√(2 δ M)", f"√(2 × {write} × {each})", young)
        daly = reliability.daly_interval(write, mtbf, machines)
        if write < 2 * each:
            formula = "√(2 δ M) (1 + √(δ/(2 M))/3 + δ/(18 M)) − δ"
            put_in = f"{young} × (1 + √({write} / (2 × {each})) / 3 + {write} / (18 × {each})) − {write}"
            yield Line("interval_daly", formula, put_in, daly)
        else:
            yield Line("interval_daly", "M, as δ is 2 M or more", f"{each}", daly)
        if young:
            lost = reliability.lost_share(young, write, restart, mtbf, machines)
            put_in = f"min(1, {write} / {young} + ({young} / 2 + {restart}) / {each})"
            yield Line("lost", "min(1, δ/τ + (τ/2 + R)/M)", put_in, lost)


@entry(
    source="counting; Patterson et al. 2021, arXiv 2104.10350, for energy",
    leaves_out="storage, network, people",
    needs={"lost": "discount", "load": "power", "overhead": "power", "grams_per_kwh": "power"},
)
def cost(
    time: Seconds,
    devices: Count,
    per_hour: Money,
    discount: Share | None = None,
    lost: Share = Share(0),  # noqa: B008
    tokens: Count | None = None,
    power: Watts | None = None,
    load: Share = Share(1),  # noqa: B008
    overhead: Ratio = Ratio(1.1),  # noqa: B008
    grams_per_kwh: Number | None = None,
) -> Iterator[Line]:
    """On-demand price, spot price and energy use of a run."""
    whole = money.price(time, devices, per_hour)
    yield Line("price", "t n c", f"{time} / 1 h × {devices} × {per_hour}", whole)
    if discount is not None:
        spot = money.spot_price(time, devices, per_hour, discount, lost)
        yield Line("spot_price", "t n c (1 − d)/(1 − l)", f"{whole} × (1 − {discount}) / (1 − {lost})", spot)
    if tokens is not None:
        value = money.per_token(whole, tokens)
        yield Line("per_million_tokens", "1000000 price / D", f"1000000 × {whole} / {tokens}", value)
    if power is not None:
        energy = money.energy(time, devices, power, load, overhead)
        yield Line("energy", "t n P q PUE", f"{time} × {devices} × {power} × {load} × {float(overhead):g}", energy)
        if grams_per_kwh is not None:
            kilograms = money.carbon(energy, grams_per_kwh)
            put_in = f"{energy} / 1 kWh × {grams_per_kwh} / 1000"
            yield Line("carbon_kg", "E g / 1000", put_in, kilograms)
