"""Split a model over the ranks of one worker: FSDP, pipeline and tensor parallelism.

Read it in this order:

1. `mesh.py` defines the ranks' collectives, which `torch_mesh.py` and `link_mesh.py` implement. The latter sends
   the messages that `control_rounds.py` decides on.
2. `split_model.py` applies `tensor/`, `pipeline/` and `fsdp/`.
3. `region.py` and `shards.py` describe the elements that each rank then holds. `leaves.py` hooks their gradients.
4. `whole/`, `state_dicts.py` and `rebinding.py` keep the script's parameters, state dicts and optimizers working.
5. `sharing/` has what a pipeline has in common with the other ways of `paceline.machines`, and `audit/` checks them.

Three packages join the ranks to a run as one worker:

6. `ranks/` connects the processes of one host or cluster, which yields a mesh.
7. `loop/` keeps the ranks' training loops in step.
8. `exchange/` connects their tensors to a backend.
"""
