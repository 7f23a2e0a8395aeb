"""Carry out a plan: replace parameters with DTensors, and make their layers compute on the local shards."""

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Shard
from torch.nn import functional as F

from paceline.config.tensor_styles import Style
from paceline.split.tensor.collectives import gather_features, split_features, sum_gradient, sum_partials
from paceline.split.tensor.layers import TensorSplit, is_transposed, parameter_splits
from paceline.split.tensor.plan import Plan, region_name
from paceline.split.tensor.region import SplitRegion
from paceline.utils.torch_private import own_parameters


def split_layers(
    model: nn.Module, plan: Plan, mesh: DeviceMesh
) -> tuple[dict[str, TensorSplit], dict[str, SplitRegion]]:
    """Split a module in place, without communication.

    Returns:
        The splits by parameter name, with tied aliases, and the regions by the name of their module.
    """
    splits = _shard_parameters(model, plan, mesh)
    regions: dict[str, SplitRegion] = {}
    for name, style in plan.items():
        parent_name, _, attribute = name.rpartition(".")
        parent = model.get_submodule(parent_name)
        target = getattr(parent, attribute)
        region = None
        if not style.is_standalone:
            owner = region_name(model, plan, name)
            if owner not in regions:
                regions[owner] = SplitRegion(model.get_submodule(owner), mesh)
            region = regions[owner]
            if style.kind == "divide":
                region.divide(parent, attribute)
            elif style.kind == "partial":
                for module in target.modules():
                    module.forward = partial(_with_summed_gradients, module, mesh, region, module.forward)
            else:
                region.add_boundary(name, target, style)
        for leaf in target.modules() if style.splits_weight else ():
            if isinstance(own_parameters(leaf).get("weight"), DTensor):
                leaf.forward = partial(_FORWARDS[style.kind], leaf, mesh, style, region)
    return splits, regions


def _shard_parameters(model: nn.Module, plan: Plan, mesh: DeviceMesh) -> dict[str, TensorSplit]:
    shards: dict[nn.Parameter, nn.Parameter] = {}  # Keyed by the whole parameter, so that tied weights stay tied.
    splits: dict[nn.Parameter, TensorSplit] = {}
    for name, style in plan.items():
        if not style.splits_weight:
            continue
        for leaf, attribute, split in parameter_splits(name, model.get_submodule(name), style, mesh.size()):
            whole = getattr(leaf, attribute)
            if whole not in shards:
                local = split.take(whole.detach(), mesh.get_local_rank())
                shards[whole] = nn.Parameter(DTensor.from_local(local, mesh, [Shard(split.dim)]), whole.requires_grad)
                splits[shards[whole]] = split
            setattr(leaf, attribute, shards[whole])
    return {name: splits[shard] for name, shard in model.named_parameters(remove_duplicate=False) if shard in splits}


def _local_weight(layer: Any) -> Tensor:
    weight = layer.weight.to_local()
    return weight.t() if is_transposed(layer) else weight


def _colwise(layer: Any, mesh: DeviceMesh, style: Style, region: SplitRegion | None, input: Tensor) -> Tensor:
    bias = None if layer.bias is None else layer.bias.to_local()
    if region is not None and region.is_split:
        return F.linear(region.enter(input), _local_weight(layer), bias)
    output = gather_features(F.linear(sum_gradient(input, mesh), _local_weight(layer), bias), mesh)
    if len(style.proportions) == 1:
        return output
    by_rank = output.unflatten(-1, (mesh.size(), -1))  # Each rank has a slice of each fused projection.
    unit = by_rank.shape[-1] // sum(style.proportions)
    return torch.cat([each.flatten(-2) for each in by_rank.split([unit * n for n in style.proportions], -1)], -1)


def _rowwise(layer: Any, mesh: DeviceMesh, style: Style, region: SplitRegion | None, input: Tensor) -> Tensor:
    if region is None or not region.is_split:
        input = split_features(input, mesh)
    output = sum_partials(F.linear(input, _local_weight(layer)), mesh)
    return output if layer.bias is None else output + layer.bias.to(output.dtype)


def _embedding(layer: Any, mesh: DeviceMesh, style: Style, region: SplitRegion | None, input: Tensor) -> Tensor:
    weight = _local_weight(layer)
    start = mesh.get_local_rank() * len(weight)
    stop = start + len(weight)
    # An index outside the vocabulary is not masked, so it raises as it does in one process.
    is_foreign = ((input >= 0) & (input < start)) | ((input >= stop) & (input < layer.num_embeddings))
    has_padding = layer.padding_idx is not None and start <= layer.padding_idx < stop
    padding = layer.padding_idx - start if has_padding else None
    rows = F.embedding((input - start).masked_fill(is_foreign, 0), weight, padding)
    return sum_partials(rows.masked_fill(is_foreign.unsqueeze(-1), 0), mesh)


_FORWARDS = {"colwise": _colwise, "rowwise": _rowwise, "embedding": _embedding}


def _with_summed_gradients(
    module: Any, mesh: DeviceMesh, region: SplitRegion, forward: Any, /, *args: Any, **kwargs: Any
) -> Any:
    """Run a replicated module, such as a q or k norm, that sees only this rank's heads.

    A gradient hook would be lost when FSDP replaces the parameter, so the sum is part of the graph.
    """
    if not region.is_split:
        return forward(*args, **kwargs)
    parameters = dict(module.named_parameters(recurse=False))
    own_parameters(module).update({name: sum_gradient(value, mesh) for name, value in parameters.items()})
    try:
        return forward(*args, **kwargs)
    finally:
        own_parameters(module).update(parameters)
