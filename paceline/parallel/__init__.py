"""Split a model over the ranks of one worker: FSDP, pipeline and tensor parallelism.

This package knows no run: `paceline.split_worker` joins the ranks to one. Read it in this order:

1. `mesh.py` defines the ranks' collectives, which `torch_mesh.py` and `link_mesh.py` implement. The latter sends
   the messages that `control_rounds.py` decides on.
2. `split_model.py` finds the blocks with `blocks.py`, and applies `tensor/`, `recompute.py`, `pipeline/`, `fsdp/` and
   `precision.py`.
3. `region.py` and `shards.py` describe the elements that each rank then holds. `quantized.py` knows what
   bitsandbytes keeps beside them.
4. `whole/`, `state_dicts.py` and `rebinding.py` keep the script's parameters, state dicts and optimizers working.
5. `sharing/` has what `pipeline/` has in common with `divided/` and `turns/`, the other ways of joined machines.
   `automatic/` chooses among them.
6. `trials.py` undoes the passes that probe or time the model. It and `recompute.py` build on `model_state.py`,
   which finds written buffers with `value_comparison.py`.
7. `findings.py` decides what a failed check does.
"""
