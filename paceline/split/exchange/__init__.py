"""The exchange of a worker whose model is split over several ranks.

Read it in this order:

1. `commands.py` lets the leader drive the other ranks.
2. `rank_shards.py` presents one rank's tensors as a model, and `whole_model.py` addresses the tensors of all ranks.
   `custom_optimizer.py` steps the script's own object instead of a copy.
3. `worker.py` chooses and runs the leader's exchange, after `optimizer_placement.py` has decided who steps.
4. For ranks that step their own shards, `sharded.py` or `allreduce.py` has the tensor operations of an all-reduce.
5. Otherwise, it acts on the copy in `leader_copy.py`, and `local_sgd.py` makes any local steps.
6. `state_view.py` gives the script whole tensors. `checkpoints.py`, `frozen_weights.py` and `weights_file.py` give them
   to the files.
"""
