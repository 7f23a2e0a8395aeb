"""Pipeline parallelism for an unchanged model.

A *unit* is a module that only one rank runs: a block, the embedding or the head. The rest of the model's forward pass
is *outer code*, which every rank runs. A *stage* is a sequence of unit calls on one rank.

Read the modules in this order:

1. `pipeline.py` handles the script's calls, and `micro_batches.py` divides their batches.
2. `placement.py` records each unit's rank. `stage_assignment.py` chooses the ranks, within the limits of `memory.py`.
3. `tracing.py` intercepts and records unit calls, and `probe.py` uses it to plan each kind of call.
4. `schedule.py` orders the tasks, `stages.py` runs them, and `messages.py` carries their results.
5. `plain_loop.py` hides all that behind `model(batch)` and `loss.backward()`.
6. `replicated.py`, `buffers.py`, `randomness.py` and `huggingface.py` keep shared gradients, buffers, random streams
   and caches in step. `common_draws.py` replaces generators that differ between the ranks.
7. Between joined machines, `link_stages.py` takes over the schedule, `weight_gradients.py` fills its idle time, and
   `remote_outputs.py` keeps the logits where they are.
"""

from paceline.parallel.pipeline.pipeline import Pipeline
from paceline.parallel.pipeline.stages import Span

__all__ = ["Pipeline", "Span"]
