"""Pipeline parallelism for an unchanged model.

A *unit* is a module that only one rank runs: a block, the embedding or the head. The rest of the model's forward pass
is *outer code*, which every rank runs. A *stage* is a sequence of unit calls on one rank.
"""

from paceline.parallel.pipeline.pipeline import Pipeline
from paceline.parallel.pipeline.stages import Span

__all__ = ["Pipeline", "Span"]
