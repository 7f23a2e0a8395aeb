"""Pipeline parallelism for an unchanged model.

A *unit* is a module that only one rank runs: a block, the embedding or the head. The rest of the model's forward pass
is *outer code*, which every rank runs. A *stage* is a sequence of unit calls on one rank.

Read the modules in this order:

1. `pipeline.py` handles the script's calls. It builds on `../sharing/`.
2. `stage_assignment.py` chooses each unit's rank.
3. `probe.py` tries each kind of call, and `plan.py` records what it finds.
4. `schedule.py` orders the tasks, and `stages.py` runs them.
5. `plain_loop.py` hides all that behind `model(batch)` and `loss.backward()`, and `buffers.py` keeps buffers in step.
6. Between joined machines, `link_stages.py` takes over the schedule, and `weight_gradients.py` fills its idle time.
7. `reviews.py` repeats the checks during training. Its `rehearsal.py` lets `../audit/` compare the gradients of
   micro-batches with those of one batch.
"""

from paceline.split.pipeline.pipeline import Pipeline
from paceline.split.pipeline.stages import Span

__all__ = ["Pipeline", "Span"]
