"""The sentences in which `preset = "auto"` reports its choices, and what they mean for the result."""

from collections.abc import Mapping

from paceline.costs.units import BitsPerSecond, Bytes, Seconds
from paceline.protocol import messages as m
from paceline.protocol.autotune.exchange_costs import ExchangeCosts
from paceline.protocol.autotune.timings import Window
from paceline.utils.phrases import with_and

MACHINES = "`--machines N` uses only the machines that help."
CANNOT_SWITCH = (
    "All-reduce and custom optimizers cannot switch to local steps during a run. On a slow link, replace the preset "
    "with a fixed interval such as every = 16."
)
IN_LOCKSTEP = "A library's loop gives every worker the same batch size and number of steps."
OWN_DATA = "Only a prepared DataLoader over a dataset with a length can give faster workers more examples."
FIXED = '`assignment="fixed"` keeps the batch sizes.'
MORE_STEPS = 'With `assignment="dynamic"`, faster workers take more local steps.'
DROP_LAST = "The loader has `drop_last=True`, so its batch size is kept."
INDIVISIBLE = "Giving faster workers larger batches would not help."
COSTLY_EXCHANGE = "The exchange costs more than the other workers add."
SHORT_RUN = "This run is too short for this link."


def choice(plan: m.SyncPlan) -> str:
    if not plan.is_local:
        return "synchronous training without compression" if plan.is_final else "timing a few synchronous steps"
    if plan.every == 1:
        return "averaging the weights after every step, without compression. Each worker keeps its own optimizer state"
    codec = "no" if plan.codec == "none" else plan.codec
    steps = with_and(plan.intervals[rank] for rank in sorted(plan.intervals)) if plan.intervals else plan.every
    text = f"local steps, with an exchange every {steps} steps that overlaps compute, and {codec} compression"
    text += ". Faster workers take more steps and more of the data" if plan.intervals else ""
    return f"{text}. The result differs from one process's, and may need more examples"


def evidence(costs: ExchangeCosts, step_s: float, codec: str, exchange_s: float) -> str:
    text = f"A step takes {Seconds(step_s)}, and exchanging {Bytes(costs.nbytes(codec))} takes {Seconds(exchange_s)}"
    if not costs.links:
        return f"{text}."
    link = min(costs.links.values(), key=lambda link: link.bytes_per_s)
    probed = f"bandwidth {BitsPerSecond(8 * link.bytes_per_s)}, round trip {Seconds(link.round_trip_s)}"
    return f"{text} (at the start: {probed})."


def division(window: Window, shares: Mapping[int, int]) -> str:
    sizes = with_and(shares[rank] for rank in sorted(shares))
    return (
        f"batches of {sizes} examples, in proportion to speed. {_speeds(window)} The global batch stays "
        f"{sum(shares.values())} and is averaged by examples, so only what depends on a worker's own batch changes, "
        'such as batch norm. `assignment="fixed"` keeps the batch sizes.'
    )


def alone_is_faster(rank: int, factor: float, cause: str) -> str:
    return f"One machine alone would be faster: worker {rank} would be {factor:.1f} times as fast. {cause} {MACHINES}"


def straggler(window: Window, rank: int, cause: str) -> str:
    return f"worker {rank} is slower, and the others wait for it. {_speeds(window)} {cause} {MACHINES}"


def _speeds(window: Window) -> str:
    """Name the fastest and the slowest worker."""
    ranks = sorted(window.paces, key=lambda rank: window.paces[rank].compute_s)
    times = (f"{Seconds(window.paces[rank].compute_s)} on worker {rank}" for rank in (ranks[0], ranks[-1]))
    return f"Computing a step takes {with_and(times)}."
