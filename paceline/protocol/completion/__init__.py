"""The copies that a written checkpoint needs. `coordinator/completion.py` uses them to decide when it is saved.

- `events`: what the driver reports to `Coordinator.checkpoint_event`. The answers are in `protocol/actions.py`.
- `pending`: the checkpoints whose stage files are still on the machines' disks, and the one to copy next.
- `mirrors`: what each mirror has, and what it is offered.
"""
