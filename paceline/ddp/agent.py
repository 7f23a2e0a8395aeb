"""Start the ranks of one node with torchrun's environment, pass on their output, and report how they end."""

import contextlib
import hashlib
import logging
import os
import secrets
import signal
import socket
from collections.abc import Callable
from pathlib import Path

import msgspec

from paceline import job as jobs
from paceline.ddp.hub_link import HubLink
from paceline.ddp.launch_commands import RankCommand
from paceline.errors import Interrupted, PacelineError, StopRequested, by_name
from paceline.job import Job
from paceline.launching.cluster.invitation import Invitation
from paceline.launching.processes.interpreter import THREADS, hash_seed_variables
from paceline.launching.program import command
from paceline.launching.program.channel import Assignment, Channel, RankPlace
from paceline.launching.program.check_plan import CheckPlan
from paceline.launching.program.copies import Copy, prepared_environment
from paceline.launching.project.rules import printable
from paceline.launching.socket_folder import socket_folder
from paceline.monitor.live.terminal_output import MergedErrors
from paceline.protocol import messages as m
from paceline.protocol.status import Status
from paceline.supervisor.supervisor import Supervisor
from paceline.utils import signals

logger = logging.getLogger(__name__)

POLL_S = 0.05
MASTER_PORT = 29500
"""torchrun's default. Nothing listens there, but libraries expect the variable."""


class Agent:
    """The counterpart of torchrun's agent on one node. Call `run` in the main thread.

    Args:
        ranks: The number of ranks on this node.
        is_first: Whether this process also serves the run.
        host_number: This node's position in `--hosts`, from 1, if the run has started it.

    Attributes:
        state: What the hub is told.
        is_admitted: Whether the hub has given this node a place.
        check: Set it before `run` if the run is part of `paceline check`.
    """

    def __init__(self, job: Job, rank_command: RankCommand, ranks: int, is_first: bool, host_number: int = 0) -> None:
        self.state = m.NodeState(
            node=secrets.token_hex(8),
            name=socket.gethostname(),
            ranks=ranks,
            protocol=m.PROTOCOL,
            script=_script_hash(rank_command),
            host_number=host_number,
            hash_seed=int(hash_seed_variables()["PYTHONHASHSEED"]),
        )
        self.is_admitted = False
        self.check: CheckPlan | None = None
        self._job = job
        self._command = rank_command
        self._is_first = is_first
        self._events = signals.EventQueue[int | m.Message]()
        self._order = m.NodeOrder()
        self._status = Status("starting")
        self._ranks = Supervisor[int, Copy](MergedErrors().show)
        self._outcome: m.Abort | m.Shutdown | None = None

    def run(self, invited: Invitation, logs: Path | None, meanwhile: Callable[[], object] = lambda: None) -> None:
        """Follow the hub's orders until the run ends.

        Args:
            logs: The folder for the ranks' output. By default it is temporary.
            meanwhile: Is called regularly.

        Raises:
            PacelineError: The run has failed, was stopped, or cannot be reached.
        """
        with (
            self._events.listening(signal.SIGINT, signal.SIGINT),
            self._events.listening(signal.SIGTERM, signal.SIGTERM),
            socket_folder() as folder,
            contextlib.closing(HubLink(self._job, invited, self.state, self._events.put)) as link,
        ):
            try:
                while not self._is_over:
                    if (event := self._events.get(POLL_S)) is not None:
                        self._handle(event)
                    for rank, copy, code in self._ranks.poll():
                        self._record_end(rank, self._failure_of(rank, copy, code) if code else None)
                    if self._is_start_due:
                        self._start(invited, link.hub_host, Path(folder), logs or Path(folder))
                    link.publish(self.state)
                    meanwhile()
            finally:
                self._ranks.close()
        if (error := self._error()) is not None:
            raise error

    @property
    def _is_over(self) -> bool:
        # The first node waits for the others, because it serves them.
        is_leaving = bool(self.state.signal) and not self._is_first
        return not self._ranks.running and (self._outcome is not None or is_leaving)

    def _error(self) -> PacelineError | None:
        if isinstance(self._outcome, m.Abort):
            return by_name(self._outcome.error)(printable(self._outcome.what), printable(self._outcome.fix))
        if self._outcome is not None:
            return None
        if self.state.signal == signal.SIGINT:
            return StopRequested("Ctrl-C has ended the program")
        return Interrupted("SIGTERM has ended the program")

    # Events -----------------------------------------------------------------------------------------------------------

    def _handle(self, event: int | m.Message) -> None:
        match event:
            case int() if self.state.signal:  # The user asks again.
                self._ranks.kill_after(0)
                self._outcome = self._outcome or m.Abort("StopRequested", "a second signal has ended the program", "")
            case int():
                self.state = msgspec.structs.replace(self.state, signal=int(event))
                self._stop_ranks(event)
            case m.NodeOrder():
                self._order = event
                self.is_admitted = True
                if event.signal or event.attempt != self.state.attempt:
                    self._stop_ranks(event.signal or signal.SIGTERM)
            case m.Abort() | m.Shutdown():
                self._outcome = self._outcome or event
                self._stop_ranks(signal.SIGTERM)
            case m.Notice(text):
                logger.info("%s", printable(text))
            case m.RunStatus():
                self._show(Status(event.state, event.detail))

    def _show(self, status: Status) -> None:
        """Print what the run waits for, and that it continues."""
        waits_for_machines = status.state in ("starting", "restarting") and not self._is_first
        if status != self._status and (waits_for_machines or "paused" in (status.state, self._status.state)):
            logger.info("%s", printable(str(status)))
        self._status = status

    def _stop_ranks(self, number: int) -> None:
        """Signal the ranks once, and kill them if they have not ended after `stop_s`."""
        if not self._ranks.is_stopping:
            self._ranks.kill_after(self._job.stop_s)
            self._ranks.send_signal(number)

    # The ranks --------------------------------------------------------------------------------------------------------

    def _record_end(self, rank: int, failure: m.RankFailure | None) -> None:
        state = self.state
        self.state = msgspec.structs.replace(state, ended=(*state.ended, rank), failure=state.failure or failure)

    def _failure_of(self, rank: int, copy: Copy, code: int) -> m.RankFailure:
        who = f"rank {rank} on {self.state.name}"
        see_output = "see that rank's output"
        if code < 0:
            name = signal.Signals(-code).name if -code in set(signal.Signals) else f"signal {-code}"
            hint = "check that machine's memory" if -code == signal.SIGKILL else see_output
            return m.RankFailure("TrainError", f"{who} was killed by {name}", hint)
        if (error := copy.channel.error) is not None:
            return m.RankFailure(type(error).__name__, f"{who} has failed: {error.what}", error.fix or see_output)
        return m.RankFailure("TrainError", f"{who} has ended with code {code}", see_output)

    @property
    def _is_start_due(self) -> bool:
        is_stopped = self._order.signal or self.state.signal or self._outcome is not None
        return self._order.attempt > self.state.attempt and not (self._ranks.running or is_stopped)

    def _start(self, invited: Invitation, hub_host: str, folder: Path, logs: Path) -> None:
        order = self._order
        self.state = msgspec.structs.replace(self.state, attempt=order.attempt, ended=(), failure=None)
        for local_rank in range(self.state.ranks):
            rank = order.first_rank + local_rank
            place = RankPlace(rank, order.attempt, m.OfferedDevice(self.state.node, local_rank, self.state.ranks))
            assignment = Assignment(
                str(invited), jobs.to_table(self._job), self._is_first, local_rank, check=self.check, place=place
            )
            channel = Channel.create(folder / secrets.token_hex(4), assignment)
            environment = self._environment(local_rank, hub_host)
            try:
                words = command.resolve(self._command.words_of(local_rank))
                self._ranks.add(rank, Copy(words, environment, channel, logs / f"rank-{rank}.log"))
            except PacelineError as error:
                what = f"rank {rank} on {self.state.name}: {error.what}"
                self._record_end(rank, m.RankFailure(type(error).__name__, what, error.fix))

    def _environment(self, local_rank: int, hub_host: str) -> dict[str, str]:
        """Return a rank's environment, with the variables that torchrun documents."""
        job = self._job
        order = self._order
        variables = {
            "RANK": order.first_rank + local_rank,
            "WORLD_SIZE": job.workers,
            "LOCAL_RANK": local_rank,
            "LOCAL_WORLD_SIZE": self.state.ranks,
            "GROUP_RANK": order.node_rank,
            "GROUP_WORLD_SIZE": order.nodes,
            "ROLE_NAME": "default",
            "ROLE_RANK": order.first_rank + local_rank,
            "ROLE_WORLD_SIZE": job.workers,
            "MASTER_ADDR": hub_host,
            "MASTER_PORT": MASTER_PORT,
            "TORCHELASTIC_RUN_ID": order.run_id,
            "TORCHELASTIC_RESTART_COUNT": order.attempt,
            "TORCHELASTIC_MAX_RESTARTS": job.max_restarts,
            "TORCHELASTIC_USE_AGENT_STORE": False,
        }
        environment = prepared_environment() | {name: str(value) for name, value in variables.items()}
        if self.state.ranks > 1 and THREADS[0] not in os.environ:
            environment[THREADS[0]] = "1"
        environment |= self._command.environment
        # DDP matches parameters and buffers by their order, which may come from a set of names.
        environment["PYTHONHASHSEED"] = str(order.hash_seed)
        if job.threads:
            environment |= dict.fromkeys(THREADS, str(job.threads))
        return environment


def _script_hash(rank_command: RankCommand) -> str:
    """Hash the command's script. Its line endings do not count, because a checkout may change them."""
    script = next((word for word in rank_command.words if word.endswith(".py")), "")
    with contextlib.suppress(OSError):
        return hashlib.sha256(Path(script).read_bytes().replace(b"\r\n", b"\n")).hexdigest()
    return ""
