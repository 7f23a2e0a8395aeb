"""Change or probe how a model's passes run, in any mode.

1. `blocks.py` finds a model's repeated blocks, and `forward_wrapper.py` wraps a module's `forward`.
2. `precision.py` and `recompute.py` apply mixed precision and recomputation. `micro_batches.py` divides a batch.
3. `trials.py` undoes the passes that probe or time a model. It and `recompute.py` build on `model_state.py`, which
   finds written buffers with `value_comparison.py`.
"""
