"""The entry point of tensor parallelism."""

from typing import Any

from torch import nn

from paceline.config.parallel import Parallel
from paceline.errors import ModelError
from paceline.model.passes.fast_path import avoid_fast_path
from paceline.split.tensor.layers import TensorSplit
from paceline.split.tensor.plan import block_name, make_plan
from paceline.split.tensor.splitting import split_layers
from paceline.split.tensor.verification import Verifier
from paceline.split.torch_mesh import TorchMesh
from paceline.utils import log


def apply_tensor_parallel(model: nn.Module, mesh: TorchMesh, parallel: Parallel) -> dict[str, TensorSplit]:
    """Split the model's layers in place over the tensor ranks, before any other kind of parallelism.

    Split parameters become new DTensors with the same names and shapes. The others
    stay plain, and the backward pass gives them their whole gradient on every rank.

    Args:
        model: The whole model, with the same weights on every tensor rank.
        mesh: The ranks of the worker.
        parallel: The settings, including the user's `tensor_plan`.

    Returns:
        The split of each split parameter, under all of its names.

    Raises:
        ModelError: There is nothing to split, or the user's plan does not fit the model. If that plan changes a block's
            result, the first forward pass raises instead.
    """
    if parallel.tensor == 1:
        return {}
    # A pipeline places the embedding and the head itself.
    plan = make_plan(model, parallel.tensor, parallel.tensor_plan, splits_vocabulary=parallel.pipeline == 1)
    tensor_mesh = mesh.device_mesh["tensor"]
    verifier = Verifier(model, plan, tensor_mesh, is_automatic=not parallel.tensor_plan)
    for module in model.modules():
        if hasattr(vars(module).get("config"), "output_attentions") and hasattr(module, "base_model_prefix"):
            module.register_forward_pre_hook(_reject_attention_weights, with_kwargs=True)
    splits, regions = split_layers(model, plan, tensor_mesh)
    verifier.adopt(regions)
    avoid_fast_path(model)
    if not parallel.tensor_plan:
        _warn_if_mostly_replicated(model, splits)
    return splits


def _warn_if_mostly_replicated(model: nn.Module, splits: dict[str, TensorSplit]) -> None:
    sizes = {name: parameter.numel() for name, parameter in model.named_parameters() if block_name(name)}
    replicated = {name: size for name, size in sizes.items() if name not in splits}
    share = sum(replicated.values()) / (sum(sizes.values()) or 1)
    if share > 0.5:
        log.notice(
            f"Tensor parallelism leaves {share:.0%} of the blocks' weights replicated, such as "
            f"{max(replicated, key=replicated.__getitem__)}. Give a `parallel.tensor_plan`, or add `fsdp`."
        )


def _reject_attention_weights(model: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Hugging Face models collect these from inside their blocks, where the comparison does not see them."""
    if kwargs.get("output_attentions", model.config.output_attentions):
        raise ModelError("output_attentions=True would return only one tensor rank's heads", "use `fsdp` instead")
