"""Run a recipe on two machines, and compare it with one plain process."""

import functools
import multiprocessing
import tempfile
from pathlib import Path
from unittest import mock

import torch

import paceline
from paceline.errors import Interrupted, ModelError, PacelineError
from paceline.launching.processes import fork_client
from paceline.launching.processes.setup import warm_up_optimizers
from tests.corpus import script
from tests.corpus.results import TOLERANCE, Outcome
from tests.matrix.loops import OneProcess
from tests.support.models import difference
from tests.support.raw_events import stream
from tests.support.warm_python import start_fork_server
from tests.support.ways import GIVEN

STEP_S = 0.8
"""A plain step sleeps for up to this long when the machines choose, which dwarfs its computation."""
TIMEOUT_S = 180


def arguments(recipe, folder, data_seed=0, seconds_per_product=0.0):
    return {"recipe": recipe, "folder": str(folder), "data_seed": data_seed, "seconds_per_product": seconds_per_product}


@functools.cache
def one_process(recipe, data_seed=0):
    """Return what `script.train` saves without paceline. A fork isolates the libraries' global state."""
    torch.set_num_threads(1)
    warm_up_optimizers()
    with tempfile.TemporaryDirectory() as folder:
        worker = OneProcess(arguments(recipe, folder, data_seed))
        process = multiprocessing.get_context("fork").Process(target=script.train, args=(worker,))
        process.start()
        process.join(TIMEOUT_S)
        process.kill()
        assert process.exitcode == 0, f"{recipe} fails in one plain process"
        return torch.load(Path(folder, "machine-0.pt"))


def effect_of_data(recipe):
    """Return how far other data moves the result. A comparison needs that to be far above its tolerance."""
    return difference(one_process(recipe, data_seed=1)["state"], one_process(recipe)["state"])


def run(recipe, way, folder):
    """Train in one of the recipe's ways, with the run's files in `folder`."""
    expected = one_process(recipe)
    seconds_per_product = STEP_S / 3 / max(expected["products"].values()) if way == "chosen" else 0.0
    args = arguments(recipe, folder, seconds_per_product=seconds_per_product)
    settings = {"machines": 2, "threads": 1, "runs": str(folder)}
    settings |= {"shares": [1, 1]} if way == "shares" else GIVEN.get(way, {})
    with mock.patch.object(fork_client, "_start", start_fork_server):  # A new one would import all libraries again.
        fork_client.ensure_fork_server()
    try:
        finished = paceline.launch(script.train, args=args, progress=False, **settings)
    except ModelError as error:
        return Outcome("refused", reason=error.what.removeprefix("worker 0: "))
    except Interrupted:
        raise
    except (PacelineError, TimeoutError) as error:
        return Outcome("failed", reason=str(error))

    machines = [torch.load(path) for path in folder.glob("machine-*.pt")]  # An idle one never ends its script.
    for found in machines:
        if not (by := difference(found["state"], expected["state"])) < TOLERANCE:
            return Outcome("wrong", reason=f"the weights or buffers are off by {by:.2g}")
    events = list(stream(finished.folder / "events" / "worker-0.jsonl", "arrangement"))
    outcome = Outcome("equal", events[-1]["way"] if events else "", _busiest_share(machines, expected))
    return outcome if outcome.uses_both else outcome._replace(reason=_why_not_shared(folder))


def _busiest_share(machines, expected):
    """Return the busier machine's share of one process's multiplications, in the step with the fewest audits."""
    steps = [step for step in expected["products"] if step > 0]
    shares = [max(each["products"].get(step, 0) for each in machines) / expected["products"][step] for step in steps]
    return round(min(shares), 2)


def _why_not_shared(folder):
    lines = (folder / "messages").read_text().splitlines()
    reasons = [line for line in lines if "idle, because" in line] or [line for line in lines if "because" in line]
    return reasons[-1] if reasons else ""
