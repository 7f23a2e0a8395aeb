"""The `Worker` API on each rank of a split worker.

All ranks run the same loader, stepper and worker state. These subclasses give them the same inputs, so that they make
the same decisions.
"""
