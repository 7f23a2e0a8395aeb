"""Balance pipeline stages by giving them different numbers of layers."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate

from paceline.plan.estimate import block_time
from paceline.plan.estimate.memory_use import stage_memory
from paceline.plan.estimate.partition import Span, split_chain, split_items
from paceline.plan.estimate.pipeline_stages import Stage, make_stages
from paceline.plan.estimate.step_time import StepEstimator
from paceline.plan.estimate.strategy import Strategy


def balanced(estimators: Sequence[StepEstimator], plan: Strategy) -> Strategy | None:
    """Return `plan` with the fastest stage sizes that fit in memory, or None. Each stage has its own estimator."""
    model = estimators[0].task.model

    def fits(number: int, start: float, end: float) -> bool:
        task = estimators[number].task
        use = stage_memory(task, plan, Stage(number, plan.pipeline, start, end))
        return use.total <= task.cluster.device.memory_bytes

    if model.shape is None:
        by_estimator = {estimator: _span(estimator, plan) for estimator in set(estimators)}
        spans = [by_estimator[estimator] for estimator in estimators]
        layers = split_chain(model.depth, spans)
        stages = make_stages(plan.pipeline, model.depth, layers or ())
        if not all(fits(stage.number, stage.start, stage.end) for stage in stages):
            layers = split_chain(model.depth, spans, fits)
    else:
        parts = [estimator.blocks(plan) for estimator in estimators]
        ends_s = [parts[0][1].total_s, *[0.0] * (plan.pipeline - 2), parts[-1][2].total_s]
        blocks_s = [block.total_s for block, _, _ in parts]
        layers = split_items(
            model.depth, blocks_s, ends_s, lambda number, count: fits(number, model.depth - count, model.depth)
        )
    if layers is None:
        return None
    return replace(plan, layers=() if model.shape and len(set(layers)) == 1 else layers)


def _span(estimator: StepEstimator, plan: Strategy) -> Span:
    """Build the stage-time function of a non-transformer model. A send is charged to the sending stage."""
    task = estimator.task
    model = estimator.task.model
    launch_s = block_time.generic_layers(task, plan, ()).total_s
    done_s = [
        0.0,
        *accumulate(block_time.generic_layers(task, plan, (layer,)).total_s - launch_s for layer in model.chain),
    ]
    sent_s = [0.0, *(estimator.sent_s(plan, (layer,)) for layer in model.chain[:-1]), 0.0]
    return lambda start, end: done_s[end] - done_s[start] + sent_s[end]
