"""Let joined machines choose how to share a model's work: passes in turn, a divided batch, a pipeline, or not at all.

Read it in this order:

1. `ways.py` defines a choice, and what is measured for it. `kinds/` has one module for each kind of way.
2. `adaptive_model.py` passes the script's calls to the active way. `arrangement.py` holds that way, and moves
   the weights for another one. `fallbacks.py` leaves a way that cannot compute what the script does.
3. `step_profiles.py` describes a step to the chooser.
   `step_clock.py` times the real steps, from which `real_steps.py` makes a first profile, and `links.py` times the
   links. A pipeline or tight memory needs the trials of `measurement.py`, `timed_pass.py` and `allocations.py`.
   `prediction.py` turns a profile into each way's time and memory, with `timing.py` and `peak_memory.py`.
4. `chooser.py` decides, when `step_watch.py` asks for it. `announcer.py` says so in the words of `report.py` and
   `speed.py`. `whole_step.py` covers a first step with several models. `memory_watch.py` and `memory_limits.py`
   cover a way that does not fit.
5. `side_calls.py` times the calls that train nothing, and `frozen_models.py` shares those of frozen models.
   `frozen_search.py` finds the ones that a program has not prepared.
   `repeated_work.py` measures what stays unshared, and suggests `--workers`.
6. `differentiation.py` serves the backward passes that only one machine can make.
7. `sum_compression.py` chooses the bits of the gradient sum, also for a way that the job has given.

`ways.py`, `prediction.py`, `real_steps.py`, `speed.py` and `step_watch.py` use no clock, link or tensor.
"""
