"""Export a federation's weights as a PEFT adapter. A site describes the adapter, so the server needs no peft."""

import dataclasses
import json
import sys
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any

import msgspec
from torch import Tensor, nn

from paceline.errors import SaveError, VersionError
from paceline.federated.model_tensors import ModelTensors
from paceline.model.serialization.tensor_file import write_tensors
from paceline.utils.atomic_files import write_file
from paceline.utils.libraries import PEFT
from paceline.utils.log import notice
from paceline.utils.phrases import first_few

CONFIG = "adapter_config.json"
WEIGHTS = "adapter_model.safetensors"

LAYOUT = "paceline"
"""The key of a description that holds a `Layout`. All other keys are peft's."""

PREFIX = "base_model.model."
"""Starts the name of each of the base model's tensors in an adapter file."""

UNUSED = ".original_module."
"""Marks the tensors that `modules_to_save` has replaced with copies."""

PEFT_VERSION = "0.22.0"
"""If a file names no version or an earlier one, peft doubles some weights of `nn.MultiheadAttention`."""

SITE_KEYS = frozenset(
    [
        "auto_mapping",
        "base_model_name_or_path",
        "cache_file",
        "covariance_file",
        "inference_mode",
        "megatron_config",
        "megatron_core",
        "peft_version",
        "revision",
        "tokenizer_kwargs",
        "tokenizer_name_or_path",
    ]
)
"""Settings that depend on the site, or that make peft open a path or import a module. Neither side passes them on."""

REQUIRED_KEYS = frozenset(["bias", "lora_alpha", "lora_dropout", "peft_type", "r", "target_modules", "task_type"])
"""Settings that are stated even at their defaults. Other defaults are left out, because each release adds some."""

MAX_TIES = 16
"""How often a file may repeat one tensor, so that a description cannot fill the server's disk."""

FIX = "load the run's model.safetensors into the script's model, and call its save_pretrained()"


class Layout(msgspec.Struct):
    """Where the model's tensors go. They are named as in `ModelTensors`.

    Attributes:
        tensors: The model's tensor for each key of the adapter file.
        lost: The tensors that are trained or active, but have no place in the file.
    """

    tensors: Annotated[dict[str, str], msgspec.Meta(min_length=1)]
    lost: list[str] = []


def describe(model: nn.Module, sent: Collection[str] = ()) -> str:
    """Return the settings and layout of the model's PEFT adapter as canonical JSON, or "" if it has no adapter.

    Args:
        model: A model that is or holds a `PeftModel`, or a transformers model after its `add_adapter`.
        sent: The names in the global model. These count as trained even if this round freezes them.

    Raises:
        VersionError: The adapter means something else in this version of peft than in an exported file.
    """
    if (peft := sys.modules.get("peft")) is None:
        return ""
    owners: Iterator[Any] = (
        each for each in model.modules() if isinstance(each, peft.PeftModel) or _has_own_adapter(each)
    )
    if (owner := next(owners, None)) is None:
        return ""
    active = owner.active_adapters() if _has_own_adapter(owner) else owner.active_adapters
    if not active:
        return ""
    from peft.tuners.lora.layer import MultiheadAttention as LoraAttention

    if PEFT.release < (0, 22) and any(isinstance(each, LoraAttention) for each in owner.modules()):
        what = f"peft {PEFT.version} applies LoRA twice in nn.MultiheadAttention, so the exported adapter would differ"
        raise VersionError(what, "pip install 'peft>=0.22'")
    config = owner.peft_config[active[0]]
    defaults = {field.name: field.default for field in dataclasses.fields(config) if field.name not in REQUIRED_KEYS}
    table = {key: value for key, value in config.to_dict().items() if value != defaults.get(key, dataclasses.MISSING)}
    table = {key: value for key, value in table.items() if value != {}}
    if table.get("modules_to_save"):  # peft may build this list from a set.
        table["modules_to_save"] = set(table["modules_to_save"])
    layout = msgspec.to_builtins(_layout(ModelTensors(model, sent=sent), owner, active))
    return json.dumps(_portable(table) | {LAYOUT: layout}, sort_keys=True, separators=(",", ":"), default=str)


def write(folder: Path, config: str, weights: Mapping[str, Tensor]) -> None:
    """Write a folder that `PeftModel.from_pretrained` loads, and warn of trained tensors that it cannot hold.

    Args:
        folder: The place for adapter_config.json and adapter_model.safetensors.
        config: A site's result of `describe`, which is not trusted.
        weights: Tensors that are named as in `ModelTensors`. Those that the adapter does not need are ignored.

    Raises:
        SaveError: `config` is unusable, `weights` lacks a part of the adapter, or the files cannot be written.
    """
    text, layout = _parse(config)
    if missing := sorted(set(layout.tensors.values()) - weights.keys()):
        what = f"the PEFT adapter needs tensors that are local, frozen or computed, and so not here: {_some(missing)}"
        raise SaveError(what, "use a site's adapter, or call save_pretrained() on a site's model")
    write_tensors({key: weights[name] for key, name in layout.tensors.items()}, folder / WEIGHTS, {"format": "pt"})
    write_file(folder / CONFIG, text.encode())
    if layout.lost:
        notice(
            f"the PEFT adapter has no place for the trained tensors {_some(layout.lost)}. They are in the model file"
        )


def _has_own_adapter(module: nn.Module) -> bool:
    """Return whether this is a transformers model after its `add_adapter`."""
    return bool(vars(module).get("_hf_peft_config_loaded"))


def _layout(tensors: ModelTensors, owner: Any, active: list[str]) -> Layout:
    """Ask peft what it would save. Add the base model's trained parameters and its buffers, which peft also loads."""
    from peft import get_peft_model_state_dict

    names = {id(tensor): name for name, tensor in reversed(tensors.all.items())}  # A tied tensor has its first name.
    saved = get_peft_model_state_dict(owner, owner.state_dict(keep_vars=True), active[0], save_embedding_layers=False)
    prefix = PREFIX if _has_own_adapter(owner) else ""
    keys = {_without_wrappers(prefix + key): names.get(id(tensor), key) for key, tensor in saved.items()}
    keys = {key: name for key, name in keys.items() if UNUSED not in key}
    placed = set(keys.values())
    needed = {names[id(tensor)] for name, tensor in tensors.shared.items() if UNUSED not in name}
    for key, tensor in ModelTensors(owner).all.items():
        name = names[id(tensor)]
        parts = key.split(".")
        if others := (owner.peft_config.keys() - {active[0]}).intersection(parts):
            needed |= {name} if others.intersection(active) else set()
        elif name in needed and name not in placed and (prefix + key).startswith(PREFIX):
            keys[prefix + key] = name
    return Layout(keys, sorted(needed - set(keys.values())))


def _without_wrappers(key: str) -> str:
    return ".".join(part for part in key.split(".") if part not in ("_orig_mod", "_module"))


def _portable(value: Any) -> Any:
    """Return settings without `SITE_KEYS`, and with sorted lists in place of sets."""
    if isinstance(value, dict):
        return {key: _portable(each) for key, each in value.items() if key not in SITE_KEYS}
    return sorted(value) if isinstance(value, set | frozenset) else value


def _parse(config: str) -> tuple[str, Layout]:
    """Return the text of adapter_config.json, and the layout. Raises SaveError."""
    try:
        table = _portable(msgspec.json.decode(config, type=dict[str, Any]))
        layout = msgspec.convert(table.pop(LAYOUT, None), Layout)
        if not isinstance(table.get("peft_type"), str):
            raise ValueError("it has no peft_type")
        if "__metadata__" in layout.tensors or max(Counter(layout.tensors.values()).values()) > MAX_TIES:
            raise ValueError("it has a reserved name, or repeats a tensor too often")
        table |= {"base_model_name_or_path": None, "inference_mode": True, "peft_version": PEFT_VERSION}
        return json.dumps(table, sort_keys=True) + "\n", layout
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise SaveError(f"a site's description of the PEFT adapter is unusable: {error!s:.200}", FIX) from None


def _some(names: list[str]) -> str:
    """List a few names that a site has chosen."""
    return first_few([f"{name!r:.120}" for name in names], 3)
