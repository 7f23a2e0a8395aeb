"""The coordinator, which runs in server 0 and makes every decision that workers must agree on.

`coordinator` routes each input to one of these collaborators, which share a `state.RunState`:

- `startup`: registration and initial weights. Every worker enters here, including late joiners and rejoining workers.
- `training`: the messages of admitted workers. `updates` carries out the decisions of the policy and the batch
  dispatcher, and `checkpoints` tracks the checkpoints between updates.
- `completion`: when a written checkpoint counts as saved.
- `regrouping`: the final checkpoint before a range of machines restarts with another group.
- `departures`: whether the run continues, waits or ends when a process finishes, fails or times out.
- `shutdown`: the final save.
"""
