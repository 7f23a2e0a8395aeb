"""Pipeline parallelism for an unchanged model.

A *unit* is a module that only one rank runs: a block, the embedding or the head. The rest of the model's forward pass
is *outer code*, which every rank runs. A *stage* is a sequence of unit calls on one rank.

Read `pipeline.py` first. `probe.py` finds the unit calls, `placement.py` records their ranks, `stage_assignment.py`
changes those as `balancing.py` and `memory.py` advise, and `stages.py` runs the calls. Between joined machines,
`link_stages.py` takes over the schedule, `weight_gradients.py` fills its idle time, and `remote_outputs.py` keeps the
logits where they are.
"""

from paceline.parallel.pipeline.pipeline import Pipeline
from paceline.parallel.pipeline.stages import Span

__all__ = ["Pipeline", "Span"]
