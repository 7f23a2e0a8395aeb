"""A parameter server's *shard*: its part of the weights and the optimizer state, and the steps that update them.

`model/layout.py` splits a model into *chunks*, and gives each to one shard. A chunk is a flat tensor that joins
*slices* of one or more parameters or buffers. A slice is known by its *position* in the chunk.

Workers push their gradients (*contributions*) chunk by chunk, and a shard holds them without applying them (*stages*
them). The coordinator then orders an *update*: one optimizer step on a weighted average of some contributions. This
package only computes. `run/server/shard_driver.py` connects it to the network.

Read the modules in this order:

1. `store`: `ShardStore`, which the server calls, and which owns the rest.
2. `staged_gradients`: the contributions that wait for an update.
3. `gradient_average`: their weighted sum. `radial_merge` is an alternative for local SGD.
4. `optimizer_unit`: a copy of the user's optimizer that steps chunks.
5. `copy_on_write`: the weights' memory, which can be sent or saved while the next update runs.
6. `pending_edits`: changes that a script makes to the weights outside `optimizer.step()`.
"""
