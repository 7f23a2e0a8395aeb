"""Describe a model and search for its best parallelism strategy. Only tracing an `nn.Module` needs torch.

>>> from paceline.plan.estimate.cluster import cluster
>>> from paceline.plan.search import search
>>> from paceline.plan.estimate.task import Task
>>> found = search(Task(describe("24,2048,16,2048,51200"), 64, cluster("h100", 8)))
>>> print(found.plans[0].strategy)
tensor 1, pipeline 1, data 8, ZeRO 1, micro-batch 8
"""

from paceline.plan.models.description import Description, Layer, transformer
from paceline.plan.models.loading import describe
from paceline.plan.models.transformer import Transformer

__all__ = ["Description", "Layer", "Transformer", "describe", "transformer"]
