"""A run: its folder on disk and what is in it."""

from __future__ import annotations

import datetime
import json
import os
import platform
import shutil
import sys
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from paceline import cuts
from paceline.cadence import Outer
from paceline.cuts import Cut
from paceline.engines.cores import cores
from paceline.engines.text import readable
from paceline.errors import JobError
from paceline.job import Job, label, load, to_table, to_toml
from paceline.watch import lives
from paceline.watch.records import to_json
from paceline.watch.summary import load_summary

if TYPE_CHECKING:
    import numpy as np
    import torch


class Run:
    """A finished run, as `launch` returns it, or any run folder: `Run("runs/NAME")`."""

    def __init__(self, folder: str | os.PathLike[str]) -> None:
        self.folder = Path(folder)

    def __repr__(self) -> str:
        return f"Run({str(self.folder)!r})"

    @cached_property
    def job(self) -> Job:
        """The job as it ran."""
        return load(self.folder / "job.toml")

    @cached_property
    def metrics(self) -> dict[str, Any]:
        """The summary: workers, servers, staleness, discarded contributions, totals (see `metrics.json`)."""
        found: dict[str, Any] = json.loads(to_json(load_summary(self.folder)))
        return found

    def weights(self) -> dict[str, torch.Tensor]:
        """The final values of the model, for `model.load_state_dict`: all that its state dict has, by the names without
        wrappers; of several models, "0." and so on before the names. `load_into` also loads several, and a model that
        `torch.compile` or `DataParallel` has wrapped."""
        from paceline.state.weights_file import load_weights

        return load_weights(self.folder / "model.safetensors")

    def load_into(self, *models: torch.nn.Module) -> None:
        """Load the final values into a model like the one that was trained, wrapped or not; where several were, into
        those, in the order in which `prepare` got them."""
        from torch.nn import ModuleList

        from paceline.state.weights_file import bare_names

        model = models[0] if len(models) == 1 else ModuleList(models)
        own = {bare: name for name, bare in bare_names(model).items()}
        model.load_state_dict({own.get(name, name): value for name, value in self.weights().items()})

    def table(self, name: str) -> tuple[np.ndarray, torch.Tensor]:
        """The rows of a sparse table that training has touched: ids [n], ascending, and values [n, dim]."""
        from paceline.state.table_files import load_table

        return load_table(self.folder / "tables", name)


def make_folder(job: Job) -> Path:
    """Make the run's folder: `runs/NAME`, or one named by the time and the policy. Raises JobError when it exists, or
    cannot be made."""
    readable(to_table(job))  # or else nothing is made
    base = Path(job.runs)
    try:
        base.mkdir(parents=True, exist_ok=True)
        if job.name:
            folder = base / job.name
            folder.mkdir()
        else:
            folder = _fresh(base, job)
        _furnish(folder, job)
    except FileExistsError as error:
        what = f"the run folder {error.filename!r} exists"
        raise JobError(what, "give another name, or remove it; a run never writes over another") from None
    except OSError as error:
        raise JobError(f"cannot make the run folder: {error}", "set `runs` to a folder you may write to") from None
    except UnicodeEncodeError as error:
        what = f"cannot make the run folder {job.runs}/{job.name}: this Python's file names are in {error.encoding}"
        raise JobError(what, "set PYTHONUTF8=1 in the environment") from None
    return folder


def reopen(folder: Path, job: Job) -> Cut:
    """Have a run's folder as it was at the run's newest cut, to go on there as `job` says; the cut. Raises JobError
    where there is none, or `job` has no use for what it holds of optimizers."""
    readable(to_table(job))
    cut = cuts.resumable(folder)
    before = Run(folder).job
    if cut.manifest.plan is not None and not job.autotune:
        what = 'The checkpoint holds the optimizer state of the local steps that preset = "auto" chose'
        raise JobError(what, 'resume with preset = "auto", or start a new run from the exported weights')
    _check_outer(before, job)
    lives.resume(folder, cut.manifest.number, (cut.folder / cuts.MANIFEST).stat().st_mtime)
    cuts.tidy(folder, cut)
    if (weights := folder / "model.safetensors").exists():
        weights.replace(folder / "model.before.safetensors")
    (folder / "job.toml").write_text(readable(to_toml(job)), "utf-8")
    return cut


def _check_outer(before: Job, now: Job) -> None:
    """What a cut holds of optimizers is the outer ones' where there are local steps, and else that of the script's."""
    was, wanted = map(_outer, (before, now))
    if was != wanted:
        what = f"the run was saved with {was}, and is to go on with {wanted}"
        fix = "what it has of optimizers fits no others: leave these settings, or begin a new run with the old weights"
        raise JobError(what, fix)


def _outer(job: Job) -> str:
    name = Outer.parse(job.outer or "nesterov").name
    return f"local steps, outer = {name} and parts = {job.parts}" if job.steps_alone else "every = 1"


def _furnish(folder: Path, job: Job) -> None:
    """Put into the folder what is known before the run; a folder that cannot have it goes again."""
    try:
        (folder / "events").mkdir()
        (folder / "log").mkdir()
        (folder / "job.toml").write_text(readable(to_toml(job)), "utf-8")
        (folder / "environment.json").write_text(json.dumps(environment(), indent=2) + "\n", "utf-8")
    except OSError:
        shutil.rmtree(folder, ignore_errors=True)
        raise


def _fresh(base: Path, job: Job) -> Path:
    stamp = datetime.datetime.now().strftime("%Y%m%d-%H%M%S")
    kind = label(job.when).replace(":", "-").replace(",", "-")
    for n in range(1000):
        folder = base / (f"{stamp}-{kind}" + (f"-{n + 1}" if n else ""))
        try:
            folder.mkdir()
        except FileExistsError:
            continue
        return folder
    raise FileExistsError(None, None, str(base / stamp))


def environment() -> dict[str, Any]:
    """What a run depends on and the job does not say: versions, host, cores, the command."""
    from importlib.metadata import version

    import paceline

    return {
        "paceline": paceline.__version__,
        "python": platform.python_version(),
        "torch": version("torch"),
        "platform": platform.platform(),
        "host": platform.node(),
        "cores": cores(),
        "command": sys.argv,
        "cwd": os.getcwd(),
        "started": datetime.datetime.now(datetime.UTC).isoformat(),
    }
