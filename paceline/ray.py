"""Runs on a Ray cluster: Ray places the workers, starts lost ones again and asks for more machines. Who takes part in
training, and what becomes of whose work, is paceline's business as anywhere. The servers are where `launch` is
called."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Mapping
from typing import Any

from paceline import job as jobs
from paceline.client.interrupts import Interrupts
from paceline.engines import child, joining
from paceline.engines.run import Run
from paceline.engines.serving import Serving, serve
from paceline.errors import JobError, PacelineError, TrainError
from paceline.job import Job

START_S = 900.0
"""New machines take minutes to come."""


def launch(
    train: Callable[[Any], Any],
    job: Job | None = None,
    /,
    *,
    resources: Mapping[str, float] | None = None,
    progress: bool = True,
    **settings: Any,
) -> Run:
    """Train with workers on a Ray cluster, and return the run when it has finished.

    `settings` are fields of Job, as in `workers="2:8"`: the run begins with two, and takes in others as Ray finds room
    for them. `resources` are what each worker needs, as in `{"GPU": 1, "CPU": 4}`; one CPU where nothing is said. The
    cluster is the one that this process is connected to, or that `ray.init()` finds or starts.

    Raises what `paceline.launch` raises, and TrainError where Ray cannot run a worker.
    """
    ray = _ray()
    resolved = jobs.job(job, **({"start_s": START_S} if job is None else {}) | settings)
    if not ray.is_initialized():
        ray.init()
    needs = dict(resources or {})
    work = ray.remote(
        num_cpus=needs.pop("CPU", 1),
        num_gpus=needs.pop("GPU", 0),
        resources=needs,
        max_calls=1,  # each has a process of its own
        max_retries=-1,  # for as long as the run lasts
        scheduling_strategy="SPREAD",
    )(_work)
    place = resolved.listen or f"{ray.util.get_node_ip_address()}:0"
    with serve(resolved, listen=place, progress=progress, wait_s=resolved.start_s) as served:
        function = ray.put(train)
        tasks = [work.remote(served.invitation, [function]) for _ in range(resolved.places)]
        watcher = _Watcher(ray, tasks, served)
        try:
            return served.wait()
        except PacelineError as error:
            raise watcher.error or error from None
        finally:
            watcher.close()


def _work(invitation: str, reference: list[Any]) -> None:
    """Run one worker in a Ray task.

    The reference to the train function comes in a list so that Ray does not load it before the task starts. Names such
    as `clip_grad_norm_` are bound on loading, which must happen after the worker has patched them.
    """
    spec, link, folder, log = joining.enter(invitation)
    with contextlib.closing(log):
        child.work(spec, lambda: _ray().get(reference[0]), log, Interrupts(), folder, link)


class _Watcher:
    """Ends the run where Ray cannot run its workers: what goes wrong in training, the run knows by itself."""

    def __init__(self, ray: Any, tasks: list[Any], served: Serving) -> None:
        self.error: TrainError | None = None
        self._ray, self._left, self._served = ray, tasks, served
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True, name="paceline-ray")
        self._thread.start()

    def _watch(self) -> None:
        while self._left and not self._is_over.is_set():
            done, self._left = self._ray.wait(self._left, timeout=0.5)
            for task in done:
                try:
                    self._ray.get(task)
                except PacelineError:
                    pass
                except Exception as error:
                    if not self._is_over.is_set():
                        self.error = TrainError(f"Ray could not run a worker: {error}", "see `ray status`")
                        self._served.stop()

    def close(self) -> None:
        """The run is over: nothing more is to be started for it."""
        self._is_over.set()
        self._thread.join()
        for task in self._left:
            self._ray.cancel(task, force=True)


def _ray() -> Any:
    try:
        import ray
    except ImportError:
        raise JobError("ray is not installed", "pip install 'paceline[ray]'") from None
    return ray
