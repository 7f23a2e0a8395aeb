"""Let joined machines choose how to share a model's work: passes in turn, a divided batch, a pipeline, or not at all.

Read it in this order:

1. `ways.py` defines the choices, and what is measured for them.
2. `measurement.py` times the model with `timed_pass.py`, and `links.py` the links. `prediction.py` turns that into
   each way's time. `allocations.py` and `peak_memory.py` do the same for its memory.
3. `adaptive_model.py` passes the script's calls to the current way. `arrangement.py` holds that way, and moves
   the weights for another one.
4. `chooser.py` decides, when `step_watch.py` asks for it, and `report.py` explains the decision.
   `whole_step.py` covers a first step with several passes or models.
   `memory_watch.py` and `memory_limits.py` cover a way that does not fit.
5. `side_calls.py` times the calls that train nothing, and `frozen_models.py` divides those of `prepare_frozen`.
6. `differentiation.py` serves the backward passes that only one machine can make.

`ways.py`, `prediction.py`, `whole_step.py` and `step_watch.py` use no clock, link or tensor.
"""
