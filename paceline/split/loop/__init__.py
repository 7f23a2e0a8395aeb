"""The `Worker` API on each rank of a split worker.

All ranks run the same loader, stepper and worker state. These subclasses give them the same inputs, so that they make
the same decisions.

Read `worker.py`, then `preparation.py`, `client.py`, `in_flight_batches.py` and `step.py`, which follow a script from
`prepare` to its first step. `timeline.py` logs a pipeline's steps. Each of the other modules makes the ranks agree on
the one input that it is named for. `paceline.machines` builds its own worker on these classes.
"""
