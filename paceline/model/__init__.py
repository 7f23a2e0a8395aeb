"""A model's tensors, optimizers and files, in any mode.

1. `spec.py` describes a model, which `describe.py` reads from the script's. `layout.py` divides it into chunks.
2. `replica/` is a worker's copy, and `shard/` a server's part. `sparse/` has the embedding tables.
3. `dirty_tracking.py` notices the script's edits of the weights.
4. `optimizers/` examines, rebuilds and saves optimizers. `optimizers/coupling.py` tries a custom one.
5. `serialization/` reads and writes tensors. `serialization/base_weights.py` refers to a pretrained model's files.
6. `passes/` changes or probes how passes run.
7. A model may exceed the memory. `file_backed.py` and `waiting_blocks.py` build it anyway, and `deferred.py` lets a
   writer fetch one tensor at a time.
"""
