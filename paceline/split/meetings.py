"""Find out whether all machines make a call, or only this one, and let the leader finish without a failed machine.

Nothing marks the end of a block such as `if trainer.is_world_process_zero():`. So a machine that uses the model at a
new place in the program first waits there. Either the others arrive too, or they go on until they need this machine.
All machines then wait for each other, which the mesh notices. The leader resolves that by allowing a solo call, during
which the others stay where they are, and answer requests for their weights.
"""

import contextlib
import enum
import sys
import sysconfig
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

import msgspec

from paceline.errors import ScriptError
from paceline.model.passes.script_code import NEVER_ENTERED, package_of
from paceline.split.mesh import Meetings
from paceline.utils.program_line import STARTING_PACKAGES

ARRIVED = "arrived"
VERDICT = "verdict"
REQUEST = "request"
REPLY = "reply"

TOGETHER = b"together"
SOLO = b"solo"

DISMISS = "dismiss"
"""The request with which the leader ends the scripts of the other machines."""

END = "the end of the script"

POLL_S = 0.05
"""A waiting machine looks for a deadlock at this interval, which is therefore the delay before a solo call."""

ABSENCE_S = 10.0
"""After training, the leader waits this long for a disconnected machine whose weights it has too."""

FRAMEWORKS = NEVER_ENTERED | {"accelerate", "lightning", "peft", "pytorch_lightning", "transformers", "trl"}
"""The frames of these packages do not identify a place, because they take other paths on the machine that writes."""

COMMANDS_FOLDER = sysconfig.get_path("scripts")


class Messenger(Protocol):
    """The part of `LinkMesh` that meetings use."""

    rank: int
    is_leader: bool
    peers: list[int]
    machines: list[int]

    @property
    def sent_messages(self) -> int: ...
    def all_gather(self, name: str, value: Any) -> list[Any]: ...
    def broadcast(self, value: Any = None, *, name: str) -> Any: ...
    def post(self, peer: int, topic: str, payload: bytes, waits_for_room: bool = False) -> None: ...
    def has_message(self, peer: int, topic: str) -> bool: ...
    def take(self, peer: int, topic: str) -> Any: ...
    def wait(self, find: Callable[[], bool]) -> object: ...
    def renumber(self, ranks: Sequence[int]) -> None: ...


class Phase(enum.Enum):
    """Where a library's training is. An accelerate loop is `PAUSED` after each epoch, which may have been its last."""

    TRAINING = enum.auto()
    PAUSED = enum.auto()
    OVER = enum.auto()


class Arrival(msgspec.Struct):
    """Tells the leader where a follower waits. A `departure` says why its script has ended."""

    place: str
    departure: str = ""


class _OthersGone(BaseException):
    """Unwinds a call that waits for a machine that has gone. Libraries must not take it for the script's error."""


class MachineMeetings(Meetings):
    """One machine's side. It passes all calls through until `enable`.

    Attributes:
        phase: Where the library's training is.
        is_in_batch: Whether the library's loop is at a training batch.
        may_have_drawn: Whether code that only this machine runs may have drawn random numbers. The loop resets it.
        writes: The number of writes to the weights that this machine has made together with the others.
        handlers: By name, the functions that answer another machine's `request`.
        absent_s: Returns for how long a machine of this worker has been disconnected.
        holds_all: Returns whether this machine has all weights.
        take_over: Makes the leader the only machine, for the given reason. It must call `dismiss_others`.
        on_dismissed: Gets the machines that the leader no longer needs. On those machines, it must not return.
    """

    def __init__(self, mesh: Messenger) -> None:
        self.phase = Phase.TRAINING
        self.is_in_batch = False
        self.may_have_drawn = False
        self.writes = 0
        self.handlers: dict[str, Callable[[Any], Iterator[bytes]]] = {}
        self.absent_s: Callable[[], float] = lambda: 0.0
        self.holds_all: Callable[[], bool] = lambda: False
        self.take_over: Callable[[str], object] = lambda _: None
        self.on_dismissed: Callable[[list[int]], object] = lambda _: None
        self._mesh = mesh
        self._is_enabled = False
        self._common_places: set[str] = set()
        self._arrivals: dict[int, Arrival] = {}
        """On the leader, the followers that wait for a verdict."""
        self._awaited_place = ""
        """On the leader, the place at which it is waiting for the followers."""
        self._stopped_at: int | None = None
        """The number of messages that the leader had sent when it found that all followers wait for it."""
        self._can_unwind = False

    def enable(self) -> None:
        """Start meeting, unless the machines' programs differ in their lines. All machines call this."""
        self._is_enabled = len(set(self._mesh.all_gather("comparing the programs", place_of("")))) == 1

    @property
    def is_active(self) -> bool:
        return self._is_enabled and bool(self._mesh.peers)

    @property
    def is_training(self) -> bool:
        return self.phase is Phase.TRAINING

    # Calls ------------------------------------------------------------------------------------------------------------

    def run[Result](self, name: str, function: Callable[[], Result], can_repeat: bool = False) -> Result:
        if self.is_solo or not self.is_active:
            return function()
        place = place_of(name)
        # A guard applies to a place for the whole run, so only the first call there costs a round trip.
        if place in self._common_places or self.surviving(lambda: self._meet(Arrival(place))):
            self._common_places.add(place)
            return self.surviving(function) if can_repeat else function()
        with self.solo():
            return function()

    def run_asking[Result](self, name: str, function: Callable[[], Result]) -> Result:
        """Like `run`, but meet at every call, because the script has never promised that all machines make it."""
        self._common_places.discard(place_of(name))
        return self.run(name, function)

    def run_once(self, name: str, function: Callable[[], Any]) -> Any:
        return self.run(name, lambda: self._leave_to_leader(name, function))

    def _leave_to_leader(self, name: str, function: Callable[[], Any]) -> Any:
        """The followers wait for the outcome, so any use of the model in `function` is a solo call."""
        mesh = self._mesh
        if self.is_solo or not self.is_active:
            return function()
        outcome = f"the end of {name}"
        if not mesh.is_leader:
            has_failed, text = mesh.broadcast(name=outcome)
            if has_failed:
                raise RuntimeError(f"{name} has failed on machine {mesh.machines[0]} with {text}")
            return text
        try:
            result = function()
        except Exception as error:  # The program may catch it, and must then take the same branch everywhere.
            mesh.broadcast([True, _first_line(error)], name=outcome)
            raise
        mesh.broadcast([False, None if result is None else f"{result}"], name=outcome)
        return result

    @contextlib.contextmanager
    def solo(self) -> Iterator[None]:
        """Mark a solo call. The other machines must be waiting."""
        self.is_solo = True
        self.may_have_drawn = True
        self.solo_calls += 1
        try:
            yield
        finally:
            self.is_solo = False

    def before_write(self) -> None:
        if self.is_active and not self.is_solo:
            self._mesh.broadcast(name="changing the weights")
            self.writes += 1

    def _meet(self, arrival: Arrival) -> bool:
        """Return whether all machines have come to this place."""
        mesh = self._mesh
        if not mesh.is_leader:
            mesh.post(0, ARRIVED, msgspec.msgpack.encode(arrival))
            return mesh.take(0, VERDICT) == TOGETHER

        def have_all_arrived() -> bool:
            return sum(each.place == arrival.place for each in self._arrivals.values()) == len(mesh.peers)

        self._awaited_place = arrival.place
        try:
            mesh.wait(lambda: have_all_arrived() or self._are_others_stopped)
        finally:
            self._awaited_place = ""
        if not have_all_arrived():
            return False
        for peer in mesh.peers:
            self._release(peer, TOGETHER)
        return True

    @property
    def _are_others_stopped(self) -> bool:
        """Only a message can end their waits, so a series of solo calls needs just one deadlock."""
        return self._stopped_at == self._mesh.sent_messages

    def _release(self, peer: int, verdict: bytes) -> None:
        del self._arrivals[peer]
        self._mesh.post(peer, VERDICT, verdict)

    def request(self, peer: int, name: str, argument: Any) -> Callable[[], bytes]:
        """Run a waiting machine's handler, and return a function that takes the next part of its answer."""
        were_stopped = self._are_others_stopped
        self._mesh.post(peer, REQUEST, msgspec.msgpack.encode([name, argument]))
        if were_stopped:
            self._stopped_at = self._mesh.sent_messages
        return lambda: bytes(self._mesh.take(peer, REPLY))

    # While the mesh waits ---------------------------------------------------------------------------------------------

    def serve(self) -> bool:
        """Handle one message of another machine, and return whether there was any."""
        mesh = self._mesh
        for peer in mesh.peers if self._is_enabled else ():
            if mesh.has_message(peer, ARRIVED):
                self._arrivals[peer] = msgspec.msgpack.decode(mesh.take(peer, ARRIVED), type=Arrival)
                return True
            if mesh.has_message(peer, REQUEST):
                name, argument = msgspec.msgpack.decode(mesh.take(peer, REQUEST))
                if name == DISMISS:
                    self.on_dismissed(mesh.machines[1:])
                for part in self.handlers[name](argument):
                    mesh.post(peer, REPLY, part, waits_for_room=True)
                return True
        return False

    @property
    def resolves_deadlock(self) -> bool:
        """Whether this is the leader, and a machine waits at a meeting. A deadlock is then no error."""
        return bool(self._awaited_place or self._arrivals)

    def resolve_deadlock(self) -> None:
        """Let one machine continue, because all wait for each other."""
        calling = [peer for peer, each in self._arrivals.items() if not each.departure]
        if self._awaited_place not in ("", END):
            self._stopped_at = self._mesh.sent_messages
        elif calling:
            self._release(calling[0], SOLO)
        elif len(self._arrivals) < len(self._mesh.peers) and self._awaited_place == END:
            reasons = [each.departure for each in self._arrivals.values() if each.place != END]
            raise _OthersGone(reasons[0] if reasons else "the program has taken another branch on another machine")
        else:
            first = min(self._arrivals, key=lambda peer: self._arrivals[peer].place == END)
            if self._can_unwind:
                raise _OthersGone(self._arrivals[first].departure)
            self._release(first, SOLO)  # The leader needs that machine, which now reports its end as an error.

    def check_absence(self) -> None:
        """Stop waiting for a disconnected machine that the leader can do without."""
        if self._can_unwind and self.phase is Phase.OVER and self.absent_s() > ABSENCE_S and self.holds_all():
            raise _OthersGone("another machine has been lost")

    # After training ---------------------------------------------------------------------------------------------------

    def surviving[Result](self, function: Callable[[], Result]) -> Result:
        if self._can_unwind or self.phase is Phase.TRAINING or not (self.is_active and self._mesh.is_leader):
            return function()
        self._can_unwind = True
        try:
            return function()
        except _OthersGone as gone:
            reason = str(gone)
        finally:
            self._can_unwind = False
        self.take_over(reason)
        return function()

    def end_script(self) -> None:
        if self.is_active and self.phase is not Phase.TRAINING:
            self.phase = Phase.OVER
            self._stopped_at = None
            self.surviving(lambda: self._meet(Arrival(END, f"the program has ended early on {self._name}")))

    def offer_to_leave(self, error: BaseException) -> None:
        """Wait until the leader needs this follower, whose script has raised. If it never does, this does not return.

        Raises:
            PacelineError: Another machine has failed meanwhile.
        """
        if self.is_active and self.phase is not Phase.TRAINING and not self._mesh.is_leader:
            self._meet(Arrival("an exception", f"{self._name} has raised {_first_line(error)}"))

    def dismiss_others(self) -> None:
        """Make the leader the only machine, without waiting for the others."""
        mesh = self._mesh
        self.on_dismissed(mesh.machines[1:])
        for peer in mesh.peers:
            self.request(peer, DISMISS, None)
        self._arrivals.clear()
        mesh.renumber([0])

    def needs_others(self, what: str) -> ScriptError:
        """Return the error for something that a solo call cannot do."""
        fix = "move that line out of the main-process guard, so that all machines run it"
        return ScriptError(f"{what} needs all machines, but only {self._name} runs this code", fix)

    @property
    def _name(self) -> str:
        return f"machine {self._mesh.machines[self._mesh.rank]}"


def _first_line(error: BaseException) -> str:
    text = str(error).partition("\n")[0].encode(errors="backslashreplace").decode()
    return f"{type(error).__name__}: {text}"


def place_of(name: str) -> str:
    """Identify a call by the lines of the program that have led to it. Paths would differ between machines."""
    lines = []
    frame: Any = sys._getframe(1)
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module.startswith(STARTING_PACKAGES):  # Machines start a train function in different ways.
            break
        # The lines of a console command's wrapper depend on its installer.
        if package_of(module) not in FRAMEWORKS and not frame.f_code.co_filename.startswith(COMMANDS_FOLDER):
            lines.append((frame.f_code.co_name, frame.f_lineno))
        frame = frame.f_back
    return f"{name} {zlib.crc32(repr(lines).encode())}"
