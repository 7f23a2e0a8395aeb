"""Record how a Hugging Face model's weights map to the files that `from_pretrained` loads.

A worker records this when training starts, so that exporting needs neither the script nor the libraries.
"""

import json
import sys
from collections.abc import Iterator
from typing import Any

import torch
from msgspec import Struct
from torch import nn

from paceline.model.serialization.weights_file import bare_names


class Pretrained(Struct, frozen=True):
    """The contents of an exported folder, or the `problem` that prevents the export.

    `configs` maps file names to JSON text. `weights` maps file names to tensor names, and each of those to its name in
    the run's weights. `omitted` lists the trained parameters that are in none of those files, and `others` whatever
    else may change in training, such as the buffers and the frozen parameters outside the Hugging Face model.
    """

    configs: dict[str, str] = {}
    weights: dict[str, dict[str, str]] = {}
    omitted: list[str] = []
    problem: str = ""
    others: list[str] = []


def describe_pretrained(model: nn.Module) -> Pretrained | None:
    """Describe the trained Hugging Face model in `model`. Return None if there is none."""
    homes = {"transformers.modeling_utils": "PreTrainedModel", "peft.peft_model": "PeftModel"}
    kinds = tuple(getattr(sys.modules[home], name) for home, name in homes.items() if home in sys.modules)
    found = dict(_outermost(model, kinds, "")) if kinds else {}
    if not found:
        return None
    if len(found) > 1:
        return Pretrained(problem=f"the run trains {len(found)} Hugging Face models")
    [(inner, prefix)] = found.items()
    try:
        configs, weights = _adapters(inner) if getattr(inner, "peft_config", None) else _full_model(inner)
        names = bare_names(model)
        weights = {file: {key: names[prefix + name] for key, name in keys.items()} for file, keys in weights.items()}
    except Exception as error:  # A model that cannot be exported must still train. The export reports the reason.
        return Pretrained(problem=f"{type(error).__name__}: {error}")
    inside = set(inner.parameters())
    omitted = [
        names.get(key, key) for key, each in model.named_parameters() if each.requires_grad and each not in inside
    ]
    # An adapter's files lack the running statistics of its base, which change although its parameters are frozen.
    norms = tuple(f"{path}." for path, each in model.named_modules() if getattr(each, "track_running_stats", False))
    covered = {*omitted, *(name for keys in weights.values() for name in keys.values())}
    others = [bare for key, bare in names.items() if not key.startswith(prefix) or key.startswith(norms)]
    return Pretrained(configs, weights, omitted, others=[name for name in others if name not in covered])


def _outermost(module: nn.Module, kinds: tuple[type, ...], prefix: str) -> Iterator[tuple[Any, str]]:
    if not any(parameter.requires_grad for parameter in module.parameters()):
        return
    if isinstance(module, kinds):
        yield module, prefix
        return
    for name, child in module.named_children():
        yield from _outermost(child, kinds, f"{prefix}{name}.")


def _full_model(model: Any) -> tuple[dict[str, str], dict[str, dict[str, str]]]:
    config = json.loads(model.config.to_json_string())
    config |= {"architectures": [type(model).__name__], "dtype": str(model.dtype).removeprefix("torch.")}
    configs = {"config.json": json.dumps(config, indent=2)}
    if model.can_generate():
        configs["generation_config.json"] = model.generation_config.to_json_string()
    state = model.state_dict(keep_vars=True)
    tied = getattr(model, "all_tied_weights_keys", {})
    keys = {bare: name for name, bare in bare_names(model).items() if state[name] is not state.get(tied.get(name))}
    return configs, {"model.safetensors": keys}


def _adapters(model: Any) -> tuple[dict[str, str], dict[str, dict[str, str]]]:
    from peft import PeftModel, get_peft_model_state_dict

    state = model.state_dict(keep_vars=True)
    names = {id(tensor): name for name, tensor in state.items()}
    is_wrapped = isinstance(model, PeftModel)  # Otherwise transformers' add_adapter() has injected the layers.
    base, prefix = (model.get_base_model(), "") if is_wrapped else (model, "base_model.model.")
    configs = {}
    weights = {}
    for adapter, config in model.peft_config.items():
        folder = "" if adapter == "default" else f"{adapter}/"
        settings = config.to_dict() | {"inference_mode": True}
        if config.task_type is None:
            settings["auto_mapping"] = {
                "base_model_class": type(base).__name__,
                "parent_library": type(base).__module__,
            }
        configs[f"{folder}adapter_config.json"] = json.dumps(settings, indent=2, default=sorted)
        saved = get_peft_model_state_dict(model, dict(state), adapter, save_embedding_layers=_is_resized(base))
        table = state.get(f"prompt_encoder.{adapter}.embedding.weight")
        if table is not None and torch.equal(table.cpu(), saved["prompt_embeddings"].cpu()):
            saved["prompt_embeddings"] = table
        if computed := [key for key, tensor in saved.items() if id(tensor) not in names]:
            raise ValueError(f"PEFT computes {computed[0]} when it saves this adapter")
        weights[f"{folder}adapter_model.safetensors"] = {prefix + key: names[id(t)] for key, t in saved.items()}
    # Base layers that the script has unfrozen are part of the result too.
    exported = {name for keys in weights.values() for name in keys.values()}
    unfrozen = {names[id(p)] for p in model.parameters() if p.requires_grad} - exported
    return configs, {file: keys | {prefix + name: name for name in unfrozen} for file, keys in weights.items()}


def _is_resized(base: Any) -> bool:
    """Return whether the vocabulary differs from the base checkpoint's. PEFT's own check would contact the Hub."""
    if not getattr(base, "name_or_path", ""):
        return False
    try:
        original = type(base.config).from_pretrained(base.name_or_path, local_files_only=True)
    except OSError:
        return False
    before, after = (getattr(config.get_text_config(), "vocab_size", None) for config in (original, base.config))
    return before != after
