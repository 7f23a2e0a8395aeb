"""Import every topic module, which registers its calculations."""

from paceline.plan.calc import compute, learning, memory, network, pipelines, stragglers_and_costs

MODULES = (memory, compute, network, pipelines, learning, stragglers_and_costs)
