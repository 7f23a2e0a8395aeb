"""Distribute each epoch's examples among the workers. This is the coordinator's stand-in for `DistributedSampler`.

- `batch_dispatcher`: answers the workers' requests, tracks what becomes of each batch, and ends the epoch. Start here.
- `batch_queues`: holds the examples that are still unassigned, and cuts them into batches.
- `epochs`: translates the dispatcher's answers into messages, and compares the workers' sample orders.
- `duplicate_data`: warns if workers that load their own data all load the same.
"""
