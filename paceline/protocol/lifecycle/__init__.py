"""How processes stop and restart. Read the modules in this order:

1. `state_machine.py` says what Ctrl-C, SIGTERM and `paceline stop` do to a process of each role.
2. `supervision.py` adds the launcher's child processes: whom it tells, replaces or kills, and when the run restarts.
3. `closing.py` decides when a server may exit after its run has ended.
4. `joined_devices.py` supervises the processes of `paceline join --devices`.

The coordinator answers their requests for a checkpoint in `protocol/coordinator/preemption.py`.
"""
