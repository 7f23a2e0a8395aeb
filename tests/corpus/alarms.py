"""Run recipes with dropout and bfloat16, and print whether the audits or `paceline check` raise a false alarm.

    python -m tests.corpus.alarms resnet clip --only audits

The exit code is 1 after an alarm or a failure. Such runs cannot be compared with one process, unlike the corpus's own.
"""

import argparse
import contextlib
import functools
import gc
import io
import json
import os
import re
import sys
import tempfile
from pathlib import Path
from unittest import mock

import torch
import transformers
from torch import nn
from torch.nn import functional

import paceline
from paceline.cli.entry_point import run as run_cli
from paceline.errors import ModelError, PacelineError
from paceline.launching.processes import fork_client
from paceline.machines.same_result import trial_comparison
from paceline.model.passes.precision import apply_autocast
from paceline.split.audit import gradients as audits
from paceline.split.sharing import audit_schedule
from paceline.store.checkpoints import failed_checks
from tests.corpus import outcomes, script
from tests.corpus.__main__ import output_to, time_limit
from tests.corpus.recipes import vision
from tests.corpus.recipes.common import DATA, RECIPES
from tests.support import warm_python
from tests.support.warm_programs import use_warm_programs
from tests.support.ways import GIVEN


def add_noise(worker):
    """Let every dropout layer drop something, and compute under autocast. Adam gets its usual, tiny `eps`."""
    dropout = functional.dropout
    check_arguments = transformers.TrainingArguments.__post_init__
    prepare = worker.prepare

    def with_dropout(values, p=0.5, *args, **kwargs):
        return dropout(values, max(p, 0.1), *args, **kwargs)

    def with_bf16(arguments):
        arguments.bf16 = True
        arguments.use_cpu = True
        arguments.adam_epsilon = 1e-8
        check_arguments(arguments)

    def with_autocast(*things, **options):
        is_recipes = sys._getframe(1).f_globals["__name__"].startswith("tests.")  # A library has its own autocast.
        for each in things:
            if is_recipes and isinstance(each, nn.Module):
                apply_autocast(each, "bf16")
        return prepare(*things, **options)

    def overriding(method, **settings):
        return functools.wraps(method)(lambda *args, **kwargs: method(*args, **kwargs | settings))

    functional.dropout = with_dropout
    transformers.TrainingArguments.__post_init__ = with_bf16
    os.environ["ACCELERATE_MIXED_PRECISION"] = "bf16"
    trainer = vision.lightning.Trainer  # Only the recipes can import Lightning beside this torchvision.
    trainer.__init__ = overriding(trainer.__init__, precision="bf16-mixed")
    torch.optim.AdamW.__init__ = overriding(torch.optim.AdamW.__init__, eps=1e-8)
    worker.prepare = with_autocast


def train(worker):
    """The train function of both kinds of runs."""
    add_noise(worker)
    torch.manual_seed(0)
    DATA.manual_seed(0)
    RECIPES[worker.args["recipe"]](worker)


def train_with_audits(worker):
    """Make every audit and every comparison of the machines that is due, and count them."""
    audit_schedule.TIME_SHARE = 1e9
    trial_comparison.TIME_SHARE = 1e9
    with (
        mock.patch.object(audits, "auditing", wraps=audits.auditing) as passes,
        mock.patch.object(trial_comparison, "tolerance_for", wraps=audits.tolerance_for) as comparisons,
    ):
        train(worker)
    counts = f"{passes.call_count} trial passes, {comparisons.call_count} comparisons of the machines"
    Path(worker.args["folder"], "passes").write_text(counts)


def run_audits(recipe, way, folder):
    """Return whether the run has passed, and what it has shown."""
    with mock.patch.object(fork_client, "_start", warm_python.start_fork_server):
        fork_client.ensure_fork_server()
    args = outcomes.arguments(recipe, folder)
    try:
        run = paceline.launch(
            train_with_audits, args=args, progress=False, machines=2, threads=1, runs=str(folder), **GIVEN[way]
        )
    except ModelError as error:
        return True, f"refused: {error.what}"
    except (PacelineError, TimeoutError) as error:
        return False, str(error)
    if precautions := failed_checks.precautions(run.folder):
        return False, f"a failed check has imposed {', '.join(precautions)}"
    alarms = [line for line in (folder / "output").read_text().splitlines() if re.search("audit|unlike machine", line)]
    return not alarms, alarms[0] if alarms else (folder / "passes").read_text()


def run_check(recipe, folder):
    """Return whether nothing differs, and the report's findings."""
    command = ["python", "-m", "tests.corpus.alarms", "--train", recipe]
    with contextlib.chdir(folder), contextlib.redirect_stdout(io.StringIO()) as output:
        code = run_cli(["check", "--json", "--threads", "1", "--steps", "4", "--", *command])
    if not output.getvalue():
        return False, f"exit code {code}"
    findings = json.loads(output.getvalue())["findings"]
    statuses = ", ".join(f"{name}: {each['status']}" for name, each in findings.items())
    return code != 1, f"{statuses}; {next(iter(findings.values()))['detail']}"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("recipes", nargs="*", help=f"the default is all: {', '.join(RECIPES)}")
    parser.add_argument("--only", choices=("audits", "check"))
    parser.add_argument("--train", choices=RECIPES, help=argparse.SUPPRESS)  # the command that is checked
    options = parser.parse_args()
    if options.train:
        with paceline.join() as worker:
            worker.args.update(recipe=options.train, folder=tempfile.mkdtemp())
            return train(worker)
    if unknown := set(options.recipes) - RECIPES.keys():
        parser.error(f"there is no recipe {', '.join(unknown)}; the recipes are {', '.join(RECIPES)}")

    gc.freeze()
    os.environ["PYTHONPATH"] = warm_python.SERVER_VARIABLES["PYTHONPATH"] = os.pathsep.join(sys.path)
    warm_python.PRELOADED.append(script.__name__)
    use_warm_programs(setattr)
    root = Path(tempfile.mkdtemp(prefix="paceline-alarms-"))
    print(f"Each run's output is in {root}/RECIPE-WAY/output", flush=True)
    has_failed = False
    for name in options.recipes or RECIPES:
        ways = [] if options.only == "check" else [each for each in RECIPES[name].ways if each in GIVEN]
        for way in ways if options.only == "audits" else [*ways, "check"]:
            (folder := root / f"{name}-{way}").mkdir()
            with output_to(folder / "output"), time_limit(5 * outcomes.TIMEOUT_S):
                has_passed, details = run_check(name, folder) if way == "check" else run_audits(name, way, folder)
            print(f"{name:22}{way:9}{'ok' if has_passed else 'ALARM':6}{details}", flush=True)
            has_failed |= not has_passed
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
