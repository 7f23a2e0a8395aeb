"""Train on a Ray cluster.

Ray places the workers, restarts failed ones and autoscales. paceline still manages membership and data. The servers run
on the host that calls `launch`.
"""

import contextlib
import logging
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from paceline import job as jobs
from paceline.client.interrupts import Interrupts
from paceline.client.reconnection import UNREACHABLE, RestartRequired
from paceline.errors import Interrupted, JobError, NoPlace, PacelineError, RunOver, TimedOut, TrainError
from paceline.job import Job
from paceline.launching.processes.interpreter import hash_seed_variables
from paceline.run.api.serve import Serving, serve
from paceline.run.launcher import joined_ranks
from paceline.run.launcher.joined_worker import Slot
from paceline.run.launcher.script_restart import wait_for_slot
from paceline.split.failure import RankLost
from paceline.split.ranks.group import RankGroup
from paceline.store.run import Run

logger = logging.getLogger(__name__)

JOIN_S = 30.0
"""How long a task retries the join handshake."""

ENDING_S = 5.0
"""The time that a failing run gets to end with its own error."""

START_S = 900.0
"""The default start timeout. Autoscaling takes minutes."""


def launch(
    train: Callable[[Any], Any],
    job: Job | None = None,
    /,
    *,
    resources: Mapping[str, float] | None = None,
    progress: bool = True,
    resume: str | os.PathLike[str] = "",
    **settings: Any,
) -> Run:
    """Train with workers on the connected Ray cluster, or on the one that `ray.init()` finds or starts.

    Args:
        train: The train function, which receives a `Worker`.
        job: The job's settings.
        resources: The Ray resources of each worker, such as `{"GPU": 1, "CPU": 4}`. The default is one CPU. With
            `parallel`, each rank gets them, and a worker's ranks are placed on as few nodes as possible.
        progress: Show the live progress display.
        resume: A run folder on this host to resume from its newest checkpoint. Its settings are the default `job`.
        **settings: Fields of `Job`. With `workers="2:8"`, the run starts with two workers and grows as Ray adds more.

    Returns:
        The finished run.

    Raises:
        AddressError: Too few workers can reach this host.
        TrainError: Ray cannot run a worker.
        PacelineError: Any error of `paceline.launch`.
    """
    ray = _ray()
    if resume and job is None:
        job = jobs.job(Run(resume).job, listen="")  # The address may belong to an earlier cluster.
    resolved = jobs.job(job, **({"start_s": START_S} if job is None else {}) | settings)
    if not ray.is_initialized():
        ray.init()
    needs = dict(resources or {})
    options: dict[str, Any] = {"num_cpus": needs.pop("CPU", 1), "num_gpus": needs.pop("GPU", 0), "resources": needs}
    options["runtime_env"] = {"env_vars": hash_seed_variables()}
    work = ray.remote(
        **options,
        max_calls=1,  # one process per worker
        max_retries=-1,  # for as long as the run lasts
        retry_exceptions=[RestartRequired],
    )(_work)
    address = resolved.listen or f"{ray.util.get_node_ip_address()}:0"
    resolved = jobs.job(resolved, listen=address, save_every=resolved.save_every)  # not the default of `serve`
    with (
        _placements(resolved, {"CPU": 1, **(resources or {})}) as placements,
        serve(resolved, progress=progress, wait_s=resolved.start_s, resume=resume) as served,
    ):
        function = ray.put(train)
        tasks = []
        for first, *others in placements:
            followers = [options | {"scheduling_strategy": strategy} for strategy in others]
            tasks.append(
                work.options(scheduling_strategy=first).remote(served.invitation, [function], JOIN_S, followers)
            )
        watcher = _Watcher(ray, tasks, served, resolved.workers)
        try:
            return served.wait()
        except Interrupted as error:
            raise watcher.error or error from None
        except TimedOut as error:
            wanted = {"CPU": 1, **(resources or {})}
            error.fix = f"check with `ray status` that the cluster has {wanted} free for each rank; {error.fix}"
            raise
        finally:
            watcher.close()


@contextlib.contextmanager
def _placements(job: Job, resources: Mapping[str, float]) -> Iterator[list[list[Any]]]:
    """Yield the scheduling strategy of each rank of each worker. Placement groups reserve whole workers, because
    leaders could otherwise fill the cluster and leave no room for their followers."""
    if job.parallel.ranks == 1:
        yield [["SPREAD"]] * job.max_workers
        return
    from ray.util import placement_group, remove_placement_group
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    if not (bundle := {name: amount for name, amount in resources.items() if amount}):
        raise JobError(f"resources = {resources} reserves nothing for a rank", 'give at least {"CPU": 0.1}')
    groups = [placement_group([bundle] * job.parallel.ranks, "PACK") for _ in range(job.max_workers)]
    try:
        yield [
            [PlacementGroupSchedulingStrategy(group, rank) for rank in range(job.parallel.ranks)] for group in groups
        ]
    finally:
        for group in groups:
            remove_placement_group(group)


def _work(invitation: str, reference: list[Any], wait_s: float, followers: list[dict[str, Any]]) -> None:
    """Run one worker, or its leader, in a Ray task. `followers` holds the task options of its other ranks.

    The reference to the train function comes in a list so that Ray does not load it before the task starts. Names such
    as `clip_grad_norm_` are bound on loading, which must happen after the worker has patched them.
    """
    ray = _ray()

    def start_followers(key: str, group: RankGroup) -> Callable[[], None]:
        tasks = [  # Ray ends them when this task, their owner, exits.
            ray.remote(**options, max_calls=1, max_retries=0)(_follow).remote(invitation, reference, key, rank)
            for rank, options in enumerate(followers, 1)
        ]
        group.cleanup.callback(_end_followers, tasks)
        return lambda: _check_followers(tasks)

    _hide_unreserved_gpus()
    try:
        joined = joined_ranks.lead(_wait_for_vacancy(invitation, wait_s), start_followers, may_span_hosts=True)
        joined.run(lambda: ray.get(reference[0]), Interrupts())
    except RankLost as lost:
        raise RestartRequired(lost.what) from None


def _follow(invitation: str, reference: list[Any], key: str, rank: int) -> None:
    """Run one follower in a Ray task."""
    _hide_unreserved_gpus()
    joined = joined_ranks.follow(invitation, key, rank)
    with contextlib.suppress(PacelineError):  # The leader reports the worker's error.
        joined.run(lambda: _ray().get(reference[0]), Interrupts())


def _check_followers(tasks: list[Any]) -> None:
    """Raise the error of a follower that has ended during start-up."""
    ray = _ray()
    try:
        ray.get(ray.wait(tasks, timeout=0)[0])
    except ray.exceptions.RayTaskError as error:
        raise error.cause from None
    except ray.exceptions.RayError as error:
        raise RankLost(f"a rank was lost while its worker started: {error}") from None


def _end_followers(tasks: list[Any]) -> None:
    for task in _ray().wait(tasks, num_returns=len(tasks), timeout=1.0)[1]:
        _ray().cancel(task, force=True)


def _hide_unreserved_gpus() -> None:
    if not _ray().get_gpu_ids():  # Newer versions of Ray show all GPUs to a task that has reserved none.
        os.environ["CUDA_VISIBLE_DEVICES"] = ""


def _wait_for_vacancy(invitation: str, wait_s: float) -> Slot:
    """There is a slot for each task, so a full run still counts this task's predecessor. Have Ray try again."""
    try:
        return wait_for_slot(invitation, -1, wait_s)
    except RunOver:
        raise
    except NoPlace as error:
        raise RestartRequired(error.what) from None


class _Watcher:
    """Stops the run if Ray cannot run a worker, if all workers have failed, or if fewer than `least` can connect."""

    def __init__(self, ray: Any, tasks: list[Any], served: Serving, least: int) -> None:
        self.error: PacelineError | None = None
        self._healthy = len(tasks)
        self._least = least
        self._ray = ray
        self._pending = tasks
        self._served = served
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True, name="paceline-ray")
        self._thread.start()

    def _watch(self) -> None:
        while self._pending and not self._is_over.is_set():
            done, self._pending = self._ray.wait(self._pending, timeout=0.5)
            for task in done:
                try:
                    self._ray.get(task)
                except RunOver:
                    pass
                except PacelineError as error:
                    self._on_failure(getattr(error, "cause", error))  # Ray wraps a task's exception.
                except Exception as error:
                    self._stop(TrainError(f"Ray could not run a worker: {error}", "see `ray status`"))

    def _on_failure(self, error: PacelineError) -> None:
        self._healthy -= 1
        if is_unreachable := isinstance(error, UNREACHABLE):
            error.fix = "allow connections from all Ray nodes to this host, or set `listen` to an address they reach"
            logger.warning("a Ray worker cannot connect: %s", error)
        if self._healthy < (self._least if is_unreachable else 1):
            self._stop(error)

    def _stop(self, error: PacelineError) -> None:
        if not self._is_over.wait(ENDING_S):
            self.error = self.error or error
            self._served.stop()

    def close(self) -> None:
        """Stop watching, and cancel the remaining tasks."""
        self._is_over.set()
        self._thread.join()
        for task in self._pending:
            self._ray.cancel(task, force=True)


def _ray() -> Any:
    try:
        import ray
    except ImportError:
        raise JobError("ray is not installed", "pip install '.[ray]' in paceline's clone") from None
    return ray
