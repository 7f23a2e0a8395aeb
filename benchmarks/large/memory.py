"""Take a model that fits on no machine from loading to export, with a hard memory limit on every process."""

import contextlib
import json
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.harness import row
from benchmarks.large.limited import Limited, new_cgroup, wait
from benchmarks.large.models import ROWS, SAVED_STEPS, STEPS, TOKENS, Llama
from paceline.store.checkpoints import checkpoint_folder
from tests.support.raw_events import stream

Rows = Iterator[dict[str, Any]]

WORKLOAD = "benchmarks.large.workload"
TRAINING = "the first step", "training"
THREE_BILLION, HALF_BILLION = Llama(29, 3072, 8192), Llama(24, 1280, 3584)


class Recipe(NamedTuple):
    """A machine's `share` is of the loaded model's size, or for the method "full" of one process's peak."""

    method: str
    model: Llama
    machines: int
    share: float


def large_lora(long: bool = False) -> Rows:
    """LoRA on a Llama of 3 B parameters, on four machines that may each use 40% of its size."""
    return whole_way(Recipe("lora", THREE_BILLION, 4, 0.4))


def large_qlora(long: bool = False) -> Rows:
    """QLoRA on a Llama of 3 B parameters, on two machines that may each use 75% of its size in 4 bits."""
    return whole_way(Recipe("qlora", THREE_BILLION, 2, 0.75))


def large_full(long: bool = False) -> Rows:
    """AdamW on all 0.5 B parameters of a Llama, on three machines that may each use 45% of one process's peak."""
    return whole_way(Recipe("full", HALF_BILLION, 3, 0.45))


def whole_way(recipe: Recipe) -> Rows:
    new_cgroup().rmdir()
    with tempfile.TemporaryDirectory() as folder, Trial(recipe, Path(folder)) as trial:
        recipe.model.generate(Path(folder, "base"))
        trial.train_alone()
        trial.train_on_machines()
        yield from trial.machine_rows()
        yield from trial.export_rows()


class Trial(contextlib.ExitStack):
    """The commands of one recipe. Call the methods in their order."""

    def __init__(self, recipe: Recipe, folder: Path) -> None:
        super().__init__()
        self._recipe, self._folder, self._run = recipe, folder, folder / "runs" / "run"
        self._tensor_bytes = recipe.model.vocabulary * recipe.model.width * (4 if recipe.method == "full" else 2)
        self._servers: dict[Limited, int] = {}
        self._attempts: list[list[Limited]] = []
        (folder / "recipe.json").write_text(json.dumps({"method": recipe.method, "base": str(folder / "base")}))
        self._imports = self._finish("imports", "-c", f"import {WORKLOAD}, paceline.split.loop.worker").peak_bytes()

    def train_alone(self) -> None:
        plain = self._finish("plain", "-c", f"from {WORKLOAD} import train; train()")
        self._losses = [each["loss"] for each in plain.reports("loss")]
        is_full, [size] = self._recipe.method == "full", plain.reports("model_bytes")
        self._grant = int(self._recipe.share * (plain.peak_bytes() - self._imports if is_full else size["model_bytes"]))

    def train_on_machines(self) -> None:
        """Kill all commands after the checkpoint, and resume."""
        (self._folder / "pause").touch()
        flags = f"--machines={self._recipe.machines} --threads=1 --save-every={SAVED_STEPS} --start-s=1800 --name=run"
        commands = self._serve(f"{WORKLOAD}:train", *flags.split(), "--copy-base=at_end")
        wait(*commands, until=lambda: any(self._run.glob(f"cuts/*/{checkpoint_folder.MANIFEST}")))
        for command in commands:
            command.kill()
        (self._folder / "pause").unlink()
        wait(*self._serve("--resume", str(self._run)))

    def machine_rows(self) -> Rows:
        recipe, machines = self._recipe, [each for attempt in self._attempts for each in attempt]
        peaks: dict[str, int] = {}
        for phase, nbytes in (item for each in machines for item in each.peaks_by_phase().items()):
            peaks[phase] = max(peaks.get(phase, 0), nbytes - self._imports)
        how = (
            f"{recipe.machines} served machines on one host, each in a cgroup that allows the grant and "
            f"{self._imports / 1e6:.0f} MB of imports; {STEPS} steps of {ROWS} x {TOKENS} tokens, with all processes "
            f"killed and resumed after {SAVED_STEPS}; the highest private memory above the imports, in MB, was "
            + ", ".join(f"{nbytes / 1e6:.0f} in {phase}" for phase, nbytes in peaks.items())
        )
        yield _row("highest peak of a machine", max(peaks.values()), "grant", self._grant, how)
        yield self._prediction_row()
        losses = [
            (each["loss"], self._losses[each["step"]]) for machine in machines for each in machine.reports("loss")
        ]
        yield self._loss_row("machines", losses)
        if recipe.method != "full":
            cost = sum(each["saving_bytes"] for machine in machines for each in machine.reports("saving_bytes"))
            size = (self._folder / "saved" / "adapter_model.safetensors").stat().st_size
            how = f"`save_pretrained` of {size / 1e6:.1f} MB, summed over the machines"
            yield _row("temporary files and traffic", cost, "twice the adapter, plus 10 MB", 2 * size + 1e7, how)
        grown = max(server.peak_bytes() - idle for server, idle in self._servers.items())
        how = "`serve` and its children, above their memory before any machine joins"
        yield _row("memory of the server", grown, "twice the largest tensor", 2 * self._tensor_bytes, how)

    def export_rows(self) -> Rows:
        imports = self._finish("export-imports", "-c", "import paceline.store.export, paceline.cli").peak_bytes()
        allowed, peaks = 2 * self._tensor_bytes, []
        for out in ("exported", "whole.safetensors"):
            words = "-m", "paceline", "export", str(self._run), out
            peaks.append(self._finish(f"export-{out}", *words, limit_bytes=imports + allowed).peak_bytes() - imports)
        how = "the higher of exporting a folder for `from_pretrained` and a file with all weights, above the imports"
        yield _row("memory of export", max(peaks), "twice the largest tensor", allowed, how)
        results = self._finish("results", "-c", f"from {WORKLOAD} import evaluate_results; evaluate_results()")
        losses = [(each["loss"], self._losses[-1]) for each in results.reports("loss")]
        yield self._loss_row("saved and the exported model", losses)

    def _prediction_row(self) -> dict[str, Any]:
        events = stream(self._run / "events" / "worker-0.jsonl", "arrangement")
        chosen = next(each for each in events if each.get("predicted_bytes"))
        machines = sorted(self._attempts[0], key=lambda each: each.reports("rank")[0]["rank"])
        peaks = [max(map(each.peaks_by_phase().__getitem__, TRAINING)) - self._imports for each in machines]
        pairs = list(zip(peaks, chosen["predicted_bytes"], strict=True))
        listed = ", ".join(f"{peak / 1e6:.0f} and {predicted / 1e6:.0f}" for peak, predicted in pairs)
        how = f"the machines chose `{chosen['flags']}`; their peaks in training and their predictions were {listed} MB"
        return _row("largest error of a predicted peak", max(abs(a / b - 1) for a, b in pairs), "15%", 0.15, how, "%")

    def _loss_row(self, subject: str, losses: list[tuple[float, float]]) -> dict[str, Any]:
        worst, allowed = (
            max(abs(own / plain - 1) for own, plain in losses),
            1e-5 if self._recipe.method == "full" else 2**-8,
        )
        how = (
            "one process has the losses " + ", ".join(f"{each:.3f}" for each in self._losses) + " (the last evaluates)"
        )
        return _row(f"largest error in the loss of the {subject}", worst, "rounding", allowed, how, "%")

    def _serve(self, *words: str) -> list[Limited]:
        for path in self._folder.rglob("*.safetensors"):  # Cached pages would count for whoever has read them first.
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        attempt = len(self._attempts)
        server = self._start(f"serve-{attempt}", "-m", "paceline", "serve", *words)
        wait(server, until=lambda: "machines have joined" in server.output)
        self._servers[server] = server.peak_bytes()
        server.limit(server.peak_bytes() + 2 * self._tensor_bytes)
        join = "-m", "paceline", "join", str(self._run / "invitation"), f"{WORKLOAD}:train", f"--memory={self._grant}B"
        names = [f"join-{attempt}-{index}" for index in range(self._recipe.machines)]
        self._attempts.append([self._start(name, *join, limit_bytes=self._imports + self._grant) for name in names])
        return [server, *self._attempts[-1]]

    def _start(self, name: str, *words: str, limit_bytes: float = 0) -> Limited:
        print(f"{self._recipe.method}: starting {name}", file=sys.stderr, flush=True)
        command = Limited(self._folder, name, *words, limit_bytes=limit_bytes)
        self.callback(command.kill)
        return command

    def _finish(self, name: str, *words: str, limit_bytes: float = 0) -> Limited:
        wait(command := self._start(name, *words, limit_bytes=limit_bytes))
        return command


def _row(name: str, found: float, bound: str, allowed: float, how: str, unit: str = "MB") -> dict[str, Any]:
    scale = {"MB": 1e-6, "%": 100}[unit]
    pair = [found * scale], [allowed * scale]
    return row(f"{name} / {bound}", pair, 1.0, unit, cases=("measured", "allowed"), how=how, higher_is_better=False)
