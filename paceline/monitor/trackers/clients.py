"""Adapters for the clients of TensorBoard, MLflow and Weights & Biases. Their own variables configure them."""

import json
import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Protocol

from paceline.monitor.trackers.points import Point

PROJECT = "paceline"


class Tracker(Protocol):
    """Is built from the run folder, its settings, and the `run_id` to continue, which is empty for a new run."""

    run_id: str

    def log(self, points: Sequence[Point]) -> None: ...

    def close(self, status: str) -> None: ...


class TensorBoard:
    """Starts empty and gets the whole event log, so that the steps which a resume has undone disappear."""

    def __init__(self, folder: Path, settings: dict[str, Any], run_id: str) -> None:
        from torch.utils.tensorboard import SummaryWriter

        self.run_id = folder.name
        self._writer: Any = SummaryWriter(str(folder / "tensorboard"))
        self._settings = f"```\n{json.dumps(settings, indent=2, default=str)}\n```"
        self.purge()

    def purge(self) -> None:
        """Discard all points, as `purge_step=0` does. No later step would do, because series count different steps."""
        from tensorboard.compat.proto.event_pb2 import Event, SessionLog

        for _ in range(2):  # TensorBoard ignores a folder's first such event, and older releases wrote none.
            self._writer.file_writer.add_event(Event(session_log=SessionLog(status=SessionLog.START)), step=0)
        self._writer.add_text("settings", self._settings)

    def log(self, points: Sequence[Point]) -> None:
        for point in points:
            for name, value in point.values.items():
                self._writer.add_scalar(name, value, point.step, point.time_s)
        self._writer.flush()

    def close(self, status: str) -> None:
        self._writer.close()


class MLflow:
    def __init__(self, folder: Path, settings: dict[str, Any], run_id: str) -> None:
        import mlflow

        if not os.environ.keys() & {"MLFLOW_EXPERIMENT_NAME", "MLFLOW_EXPERIMENT_ID", "MLFLOW_RUN_ID"} and not run_id:
            mlflow.set_experiment(PROJECT)
        run = mlflow.active_run() or mlflow.start_run(run_id or None, run_name=folder.name)
        self._mlflow = mlflow
        self._client = mlflow.MlflowClient()
        self.run_id = str(run.info.run_id)
        flat = {key: value for key, value in settings.items() if key != "args"}
        flat |= {self._name(f"args.{key}"): value for key, value in settings.get("args", {}).items()}
        # MLflow rejects a change to a parameter, which a resume may bring.
        mlflow.log_params({key: value for key, value in flat.items() if key not in run.data.params})

    def log(self, points: Sequence[Point]) -> None:
        metrics = [
            self._mlflow.entities.Metric(self._name(name), value, int(point.time_s * 1000), point.step)
            for point in points
            for name, value in point.values.items()
        ]
        self._client.log_batch(self.run_id, metrics, synchronous=True)

    def close(self, status: str) -> None:
        self._mlflow.end_run({"ok": "FINISHED", "failed": "FAILED"}.get(status, "KILLED"))

    @staticmethod
    def _name(name: str) -> str:
        """Replace what MLflow forbids in a name, because one such name would fail its whole batch."""
        return "/".join(re.sub(r"[^\w. -]|^\.+|^$", "_", part) for part in name[-240:].split("/"))


class WandB:
    def __init__(self, folder: Path, settings: dict[str, Any], run_id: str) -> None:
        import wandb

        self._run = wandb.init(
            project=os.environ.get("WANDB_PROJECT", PROJECT),
            name=os.environ.get("WANDB_NAME", folder.name),
            dir=os.environ.get("WANDB_DIR", str(folder)),
            id=run_id or None,
            resume="allow",
            config=settings,
            # These would describe the forwarder instead of the workers.
            settings=wandb.Settings(
                console="off", x_disable_stats=True, x_disable_meta=True, x_disable_machine_info=True
            ),
        )
        self.run_id = str(self._run.id)
        self._defined: set[str] = set()

    def log(self, points: Sequence[Point]) -> None:
        """Give each series its own axis, because W&B drops a point whose global step goes back."""
        for point in points:
            values = {name.replace("*", "_"): value for name, value in point.values.items()}
            for name in values.keys() - self._defined - {point.axis}:
                self._run.define_metric(name, step_metric=point.axis)
                self._defined.add(name)
            self._run.log({point.axis: point.step} | values)

    def close(self, status: str) -> None:
        self._run.finish(exit_code=int(status != "ok"))


TRACKERS: dict[str, Callable[[Path, dict[str, Any], str], Tracker]] = {
    "tensorboard": TensorBoard,
    "mlflow": MLflow,
    "wandb": WandB,
}
