"""The reference page on signals. Its table is what the lifecycle machine answers to each case."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from paceline.protocol.completion import mirrors
from paceline.protocol.lifecycle import state_machine, supervision
from paceline.protocol.lifecycle.state_machine import Action, Event, Lifecycle, Role, Situation

TRAINING, OFFLINE, IDLE = Situation(is_training=True), Situation(is_offline=True), Situation(is_idle=True)
SIGNALS = {Event.CTRL_C: "Ctrl-C", Event.SIGTERM: "SIGTERM", Event.STOP_COMMAND: "`paceline stop`"}


class Case(NamedTuple):
    """A signal to a process, which may have had an `earlier` one."""

    role: Role
    event: Event
    when: str = ""
    saves: bool = True
    seen: Situation = TRAINING
    earlier: tuple[Event, ...] = ()


def cases() -> Iterator[Case]:
    saving, stopping = (Event.CTRL_C,), (Event.CTRL_C, Event.CHECKPOINT_DONE)
    for role in Role:
        if role is not Role.LAUNCHED:  # It is in a session of its own, which a terminal's Ctrl-C does not reach.
            yield Case(role, Event.CTRL_C)
        if role in (Role.LAUNCHER, Role.JOINED):
            yield Case(role, Event.CTRL_C, "again during the checkpoint", earlier=saving)
            yield Case(role, Event.CTRL_C, "without checkpoints", saves=False)
        if role in (Role.LAUNCHER, Role.MACHINE):
            yield Case(role, Event.CTRL_C, "again while the scripts end", earlier=stopping)
        yield Case(role, Event.SIGTERM)
        if role in (Role.LAUNCHER, Role.LAUNCHED, Role.JOINED):
            yield Case(role, Event.SIGTERM, "without checkpoints", saves=False)
        if role is Role.LAUNCHER:
            yield Case(role, Event.SIGTERM, "again during the checkpoint", earlier=(Event.SIGTERM,))
            yield Case(role, Event.SIGTERM, "while the scripts end", earlier=stopping)
            yield Case(role, Event.STOP_COMMAND)
        if role is Role.MACHINE:
            for event in Event.CTRL_C, Event.SIGTERM:
                yield Case(role, event, "while the server is unreachable", seen=OFFLINE)
                yield Case(role, event, "while it is idle", seen=IDLE)


def outcome(case: Case) -> tuple[list[Action], int]:
    """Return the actions that follow a case's signal, and the exit code."""
    lifecycle = Lifecycle(case.role, case.saves)
    for event in case.earlier:
        lifecycle.handle(event, case.seen, 0.0)
    actions = lifecycle.handle(case.event, case.seen, 0.0)
    actions += lifecycle.handle(Event.CHECKPOINT_DONE, case.seen, state_machine.LEAVE_DELAY_S)
    return list(dict.fromkeys(actions)), lifecycle.exit_code


def page(table: Callable[[Sequence[str], Iterable[Sequence[object]]], str]) -> Iterator[str]:
    def row(case: Case) -> tuple[object, ...]:
        actions, code = outcome(case)
        text = " ".join(action.value for action in actions) or "Nothing changes."
        return case.role.value, f"{SIGNALS[case.event]} {case.when}", text, code

    yield "# Signals"
    yield (
        "Unless a row says otherwise, the run is training and saves [checkpoints](../guides/checkpoints.md), as "
        "`serve` does by default. A closed terminal (SIGHUP) counts as one SIGTERM, except under `nohup`."
    )
    yield table(["Process", "Signal", "Outcome", "Exit code"], map(row, cases()))
    yield (
        "If Ctrl-C ends the only worker that has the weights, as with `machines`, it saves them and the run ends. The "
        "server then warns that the model is partly trained, and exits with 0. `--resume` continues the run."
    )
    yield (
        "The script gets `KeyboardInterrupt` on every machine of that worker. A script that calls `paceline.join()` "
        "and does not catch it ends as any Python program does, with a traceback and 130, also where the table says 0."
    )
    yield (
        "`paceline run` answers signals as `serve` does. If Ctrl-C ends its own copy of the program, it exits with 130."
    )
    yield "## When the checkpoint cannot be saved"
    yield (
        "SIGTERM saves nothing new while a run is starting. The exit code is then 75 if an earlier checkpoint exists, "
        "and otherwise 143. The same codes apply if [a worker hangs](recovery.md#stopping). If the "
        "checkpoint cannot be written, the code is 8. A process that has not yet entered its run dies of the signal."
    )
    yield "## Time limits"
    yield (
        f"After Ctrl-C, launched workers are killed once all have been idle for {supervision.IDLE_S:g} s. After "
        "SIGTERM in a run without checkpoints, the scripts have `stop_s` seconds to end. A joined worker that has left "
        f"its run after SIGTERM exits within {state_machine.UNWIND_S:g} s, even if its script hangs. With `machines`, "
        "the wait for the server's copy of the checkpoint ends once no part of it (256 KiB) has arrived for `stop_s`, "
        f"and at least {mirrors.STALLED_S:g} s. The exit code is still 75, and a resume needs the machines' disks."
    )
    yield "## Other processes"
    yield (
        "A DataLoader process keeps loading after SIGTERM, and passes the signal on to its worker. A federation's "
        "server and sites keep their state on disk, so they end at once: with 130 at Ctrl-C, and at SIGTERM with 75 "
        "(the server) or 143 (a site)."
    )
