"""Decide when the ranks of `--ddp` start, stop and start again, as torchrun's rendezvous does.

A *node* is one `paceline run` or `paceline join`, whose agent starts some of the ranks. An *attempt* is one start of
all ranks. A node whose link drops keeps its place for `reconnect_s`, and the attempt only pauses.
"""

import signal
from dataclasses import dataclass
from typing import Literal

from paceline.errors import Interrupted, NoPlace, PacelineError, ServerLost, StopRequested, WorkerLost, by_name
from paceline.protocol.ddp.placement import Placement
from paceline.protocol.messages.ddp import NodeOrder, NodeState
from paceline.protocol.status import Status
from paceline.utils.phrases import plural

LOST_FIX = "start the run again. With --max-restarts, it waits for another machine to join, and restarts the program"
SCRIPT_FIX = "unless you intend that, copy it again, or use --offer-project and `join --fetch`"


@dataclass(eq=False)
class Node:
    """An agent's latest `state`. While its link is down, `absent_since_s` is set."""

    state: NodeState
    absent_since_s: float | None = None


class Attempts:
    """Pass on each event, call `decide`, and then send every node its `order`, until the phase is "ended".

    Args:
        first: The state of the node that serves. It always has rank 0, and all ranks get its hash seed.

    Attributes:
        number: The current attempt, which is also the number of restarts so far.
        nodes: By id.
        error: Why the current attempt is stopping, and finally the run's outcome.
        notices: What the user should read. The driver takes them away.
    """

    def __init__(
        self, first: NodeState, placement: Placement, max_restarts: int, reconnect_s: float, run_id: str
    ) -> None:
        self.phase: Literal["gathering", "running", "stopping", "ended"] = "gathering"
        self.number = 0
        self.nodes = {first.node: Node(first)}
        self.error: PacelineError | None = None
        self.notices: list[str] = []
        self._first = self.nodes[first.node]
        self._placement = placement
        self._workers = placement.workers
        self._max_restarts = max_restarts
        self._reconnect_s = reconnect_s
        self._run_id = run_id
        self._signal = 0
        self._is_final = False
        self._restarted_s = 0.0

    # Events -----------------------------------------------------------------------------------------------------------

    def on_state(self, state: NodeState) -> None:
        """Take a node's state. Raises NoPlace for a new node that the run cannot use."""
        node = self.nodes.get(state.node) or self._admit(state)
        node.state = state
        node.absent_since_s = None
        is_first = node is self._first
        if state.signal == signal.SIGINT and (is_first or self.phase != "gathering"):
            where = "" if is_first else f" on {state.name}"
            self.stop(StopRequested(f"Ctrl-C{where} has ended the program"), signal.SIGINT)
        elif state.signal and is_first:
            self.stop(Interrupted("SIGTERM has ended the program"), signal.SIGTERM)
        elif state.signal and (self.phase == "gathering" or not self._has_finished(node)):
            self._fail(WorkerLost(f"{self._name(node)} has left after SIGTERM", LOST_FIX))
        elif state.attempt == self.number and state.failure is not None:
            self._fail(by_name(state.failure.error)(state.failure.what, state.failure.fix))

    def on_disconnected(self, node_id: str, now_s: float) -> None:
        if (node := self.nodes.get(node_id)) is not None and node.absent_since_s is None:
            node.absent_since_s = now_s

    def on_agent_lost(self, node_id: str) -> None:
        """Give up a node at once, because one of its ranks has seen its agent die."""
        if (node := self.nodes.get(node_id)) is not None:
            self._lose(node, "was killed")

    def stop(self, error: PacelineError, number: int) -> None:
        """End the run without a restart, and send the ranks this signal. An earlier failure stays the outcome."""
        if self.phase == "ended" or self._is_final:
            return
        if self.phase != "stopping" or self._may_restart:
            self.error = error
        self._is_final = True
        self._signal = self._signal or number
        self.phase = "ended" if self.phase == "gathering" else "stopping"

    def abandon(self) -> None:
        """End the run without waiting for its ranks, because the serving process is leaving."""
        if self.phase != "ended":
            self.error = self.error or ServerLost("the serving machine has left the run", "see its output")
            self.phase = "ended"

    def _admit(self, state: NodeState) -> Node:
        if self.phase == "ended" or self._is_final:
            raise NoPlace("the run has ended", "see its outcome on the serving machine")
        # A user who joins during a pause asks for a replacement. That costs a restart.
        absent = [each for each in self.nodes.values() if each.absent_since_s is not None]
        may_replace = self.phase != "gathering" and self._may_restart
        kept = [each for each in self.nodes.values() if not (each.state.signal or (may_replace and each in absent))]
        free = self._workers - sum(each.state.ranks for each in kept)
        if self.phase != "gathering" and not may_replace:
            free = 0
        if not free:
            more = ", or with more --max-restarts so that it can replace a lost machine" if absent else ""
            raise NoPlace(f"the run has all its {self._workers} ranks", f"start it with more --workers{more}")
        self._placement.admit(state, [each.state for each in kept])
        for node in absent:
            self._lose(node, "was lost, and another machine has joined")
        if self.phase == "running":  # It replaces a node whose ranks have finished, and which nothing needs.
            raise NoPlace("the run is about to end", "see its outcome on the serving machine")
        self.notices.append(f"{state.name} has joined with {plural(state.ranks, 'rank')}")
        if state.script and self._first.state.script not in ("", state.script):
            self.notices.append(f"the script on {state.name} differs from the first machine's; {SCRIPT_FIX}")
        if state.hash_seed not in (0, seed := self._first.state.hash_seed):
            self.notices.append(f"all ranks use the first machine's PYTHONHASHSEED={seed}, also those on {state.name}")
        self.nodes[state.node] = Node(state)
        return self.nodes[state.node]

    def _lose(self, node: Node, how: str) -> None:
        if self.phase != "running" or not self._has_finished(node):
            self._fail(WorkerLost(f"{self._name(node)} {how}", LOST_FIX))
            del self.nodes[node.state.node]

    def _fail(self, error: PacelineError) -> None:
        if self.phase == "running":
            self.phase = "stopping"
            self.error = error
            self._signal = signal.SIGTERM

    # Decisions --------------------------------------------------------------------------------------------------------

    def decide(self, now_s: float) -> None:
        """Move on to the next phase if it is due."""
        if self.phase == "running":
            for node in list(self.nodes.values()):
                if node.absent_since_s is not None and now_s - node.absent_since_s > self._reconnect_s:
                    self._lose(node, f"did not return within {self._reconnect_s:g} s")
        if self.phase == "running" and all(map(self._has_finished, self.nodes.values())):
            self.phase = "ended"
        if self.phase == "stopping" and not any(each.state.is_running for each in self._present):
            self._end_attempt(now_s)
        if self.phase == "gathering":
            self._gather(now_s)

    def _end_attempt(self, now_s: float) -> None:
        assert self.error is not None
        if self._is_final or not self._may_restart:
            self.phase = "ended"
            return
        self.number += 1
        self.phase = "gathering"
        self._signal = 0
        self._restarted_s = now_s
        self.notices.append(f"{self.error.what}; all ranks start again (restart {self.number} of {self._max_restarts})")

    def _gather(self, now_s: float) -> None:
        # No node has a place to keep now. An absent one joins anew when it returns.
        staying = [each for each in self._present if not each.state.signal]
        self.nodes = {each.state.node: each for each in [self._first, *staying]}
        if self._offered == self._workers and not any(each.state.is_running for each in self.nodes.values()):
            if not self.number:
                self._placement.start(self._first.state, [each.state for each in staying if each is not self._first])
            self.phase = "running"
            self.error = None
        elif self.error is not None and now_s - self._restarted_s > self._reconnect_s:
            what = f"{self.error.what}, and no machine has joined within {self._reconnect_s:g} s"
            self.error = WorkerLost(what, "start the run again; a larger reconnect_s waits longer")
            self.phase = "ended"

    def order(self, node: Node) -> NodeOrder:
        """Return what this node's agent should be doing."""
        if self.phase in ("gathering", "ended"):
            return NodeOrder()
        first_rank = self._ranks_of(node).start
        return NodeOrder(
            attempt=self.number,
            first_rank=first_rank,
            node_rank=sum(self._ranks_of(each).start < first_rank for each in self.nodes.values()),
            nodes=len(self.nodes),
            run_id=self._run_id,
            signal=int(self._signal),
            hash_seed=self._first.state.hash_seed,
        )

    @property
    def status(self) -> Status:
        match self.phase:
            case "gathering":
                joined = f"{self._offered} of {self._workers} ranks have joined"
                return Status("restarting" if self.number else "starting", joined)
            case "stopping":
                assert self.error is not None
                return Status("stopping", self.error.what)
            case "ended":
                return Status("done")
        absent = [each for each in self.nodes.values() if each not in self._present and not self._has_finished(each)]
        if not absent:
            return Status("training")
        names = " and ".join(map(self._name, absent))
        other = ", or for another machine to join" if self._may_restart else ""
        return Status("paused", f"waiting up to {self._reconnect_s:g} s for {names}{other}")

    @property
    def ended_ranks(self) -> set[int]:
        """The ranks of the current attempt whose processes have exited, or whose node was given up."""
        if self.phase == "gathering":
            return set()
        running = set()
        for node in self.nodes.values():
            if node.state.attempt == self.number:
                running |= set(self._ranks_of(node)) - set(node.state.ended)
            elif self.phase == "running":
                running |= set(self._ranks_of(node))
        return set(range(self._workers)) - running

    @property
    def _present(self) -> list[Node]:
        return [each for each in self.nodes.values() if each.absent_since_s is None]

    @property
    def _offered(self) -> int:
        return sum(each.state.ranks for each in self.nodes.values())

    @property
    def _may_restart(self) -> bool:
        return self.number < self._max_restarts

    def _has_finished(self, node: Node) -> bool:
        return node.state.attempt == self.number and not node.state.is_running and node.state.failure is None

    def _ranks_of(self, node: Node) -> range:
        return self._placement.ranks_of(node.state)

    def _name(self, node: Node) -> str:
        if not (ranks := self._ranks_of(node)):
            return node.state.name
        numbers = f"rank {ranks[0]}" if len(ranks) == 1 else f"ranks {ranks[0]} to {ranks[-1]}"
        return f"{node.state.name} ({numbers})"
