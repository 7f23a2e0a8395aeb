"""Describe a model from a local Hugging Face `config.json`."""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from paceline.errors import JobError
from paceline.plan.models.description import Description, transformer
from paceline.plan.models.transformer import MAX_DIMENSION, Latent, Transformer
from paceline.utils.user_input import canonical, read_json

GPT: dict[str, Any] = {}
"""The defaults of `Transformer`: plain MLPs, layer norms, biases and a tied head."""

LLAMA = {"gated": True, "qkv_bias": False, "out_bias": False, "mlp_bias": False, "norm_bias": False, "tied": False}
"""Gated MLPs, RMS norms, no biases and an untied head."""

GEMMA = LLAMA | {"tied": True, "head_dim": 256}
PARALLEL = {"norms_per_layer": 1}
"""Attention and MLP run in parallel after one shared norm."""

BERT = {"causal": False, "embedding_norm": True, "head_dense": True, "head_bias": True}
"""An encoder with its masked-language-model head, whose norm counts as the final one."""

MODEL_TYPES: dict[str, dict[str, Any]] = {
    "bert": BERT,
    "bloom": GPT | {"embedding_norm": True},
    "cohere": LLAMA | PARALLEL | {"tied": True},
    "cohere2": LLAMA | PARALLEL | {"tied": True},
    "deepseek_v2": LLAMA | {"shared_gate": False},
    "deepseek_v3": LLAMA | {"shared_gate": False},
    "falcon": GPT,
    "gemma": GEMMA,
    "gemma2": GEMMA | {"norms_per_layer": 4},
    "gemma3_text": GEMMA | {"norms_per_layer": 4, "qk_norm": "head"},
    "gpt2": GPT,
    "gpt_bigcode": GPT,
    "gpt_neo": GPT | {"qkv_bias": False},
    "gpt_neox": GPT | {"tied": False},
    "gptj": GPT | PARALLEL | {"qkv_bias": False, "out_bias": False, "tied": False, "head_bias": True},
    "granite": LLAMA,
    "llama": LLAMA,
    "mistral": LLAMA,
    "mixtral": LLAMA,
    "mpt": GPT | {"qkv_bias": False, "out_bias": False, "mlp_bias": False, "norm_bias": False},
    "olmo": LLAMA | {"norms_per_layer": 0, "final_norm": False},
    "olmo2": LLAMA | {"qk_norm": "whole"},
    "opt": GPT,
    "phi": GPT | PARALLEL | {"tied": False, "head_bias": True},
    "phi3": LLAMA,
    "qwen2": LLAMA | {"qkv_bias": True},
    "qwen2_moe": LLAMA | {"qkv_bias": True},
    "qwen3": LLAMA | {"qk_norm": "head", "head_dim": 128},
    "qwen3_moe": LLAMA | {"qk_norm": "head"},
    "roberta": BERT,
    "smollm3": LLAMA | {"tied": True},
    "stablelm": LLAMA | {"norm_bias": True},
    "starcoder2": GPT,
    "xlm-roberta": BERT,
}
"""Defaults for each `model_type`."""

SWITCHES = {
    "tie_word_embeddings": ("tied",),
    "attention_bias": ("qkv_bias", "out_bias"),
    "qkv_bias": ("qkv_bias",),
    "use_qkv_bias": ("qkv_bias",),
    "mlp_bias": ("mlp_bias",),
    "bias": ("qkv_bias", "out_bias", "mlp_bias"),
    "use_bias": ("qkv_bias", "out_bias", "mlp_bias"),
}
"""Boolean config keys and the `Transformer` fields that they set."""

REQUIRED_VALUES: dict[str, dict[str, Any]] = {
    "bert": {"is_decoder": False, "position_embedding_type": "absolute"},
    "deepseek_v2": {"moe_layer_freq": 1, "attention_bias": False},
    "deepseek_v3": {"moe_layer_freq": 1, "attention_bias": False},
    "gpt2": {"add_cross_attention": False},
    "mpt": {"no_bias": True, "expansion_ratio": 4},
    "opt": {"do_layer_norm_before": True, "enable_bias": True, "layer_norm_elementwise_affine": True},
    "phi": {"qk_layernorm": False},
    "qwen2_moe": {"decoder_sparse_step": 1, "mlp_only_layers": []},
    "qwen3_moe": {"decoder_sparse_step": 1, "mlp_only_layers": []},
}
"""Other values of these keys change the architecture in unsupported ways."""


WINDOWS = {
    "mistral": (4096, 0),
    "gemma2": (4096, 2),
    "gemma3_text": (4096, 6),
    "cohere2": (4096, 4),
    "gpt_neo": (256, 2),
}
"""Default (sliding window, n), where every n-th layer has full attention; 0 means that none has."""


@dataclass(frozen=True)
class Config:
    """A parsed config, with its path for error messages."""

    path: Path
    values: dict[str, Any]

    def number(self, *keys: str, default: int | None = None) -> int:
        """Read a non-negative integer from the first key present. Raises JobError if invalid or missing."""
        for key in keys:
            if (value := self.values.get(key)) is not None:
                if not re.fullmatch(r"-?\d{1,18}(\.0)?", str(value)):
                    raise JobError(f"{self.path}: {key} = {value!r}", "give a whole number")
                if not 0 <= float(value) <= MAX_DIMENSION:
                    raise JobError(f"{self.path}: {key} = {value}", f"give 0 to {MAX_DIMENSION:,}")
                return int(float(value))
        if default is None:
            raise JobError(f"{self.path} has no {keys[0]}", "add it to the config")
        return default

    def switch(self, key: str, default: bool = False) -> bool:
        """True or false. Raises JobError for anything else."""
        value = self.values.get(key)
        if value is not None and not isinstance(value, bool):
            raise JobError(f"{self.path}: {key} = {value!r}", "give true or false")
        return default if value is None else value


def read(path: Path) -> Config:
    """The config in a file. Raises JobError when it cannot be read."""
    values = read_json(path, "model config")
    if not isinstance(values, dict):
        raise JobError(f"{path} is not a JSON object", "give a model's config.json")
    for key in ("architectures", "layer_types"):
        if not isinstance(values.get(key), list | None):
            raise JobError(f"{path}: {key} = {values[key]!r}", "give a list of names")
    return Config(path, values)


def from_config(path: Path, sequence: int | None = None) -> Description:
    """Describe a language model. Raises JobError for an unreadable, incomplete or unsupported config."""
    config = read(path)
    kind = config.values.get("model_type")
    build = "build it in a script and give script.py:build"
    if not isinstance(kind, str) or (kind := canonical(kind, MODEL_TYPES)) not in MODEL_TYPES:
        known = ", ".join(sorted(MODEL_TYPES))
        raise JobError(f"{path}: model_type {kind!r} is not known", f"known are {known}; or {build}")
    objective = "Masked" if MODEL_TYPES[kind] is BERT else "Causal"
    for name in config.values.get("architectures") or ():
        if "For" in str(name) and not str(name).endswith(f"For{objective}LM"):
            raise JobError(f"{path}: {name} is not a {objective.lower()} language model", build)
    for key, value in REQUIRED_VALUES.get(kind, {}).items():
        if (found := config.values.get(key)) not in (None, value):
            raise JobError(f"{path}: {kind} with {key} = {found!r} is not known, only {value!r}", build)
    return transformer(_shape(config, kind, sequence), f"{kind} of {path.parent.name or path.name}")


def _shape(config: Config, kind: str, sequence: int | None) -> Transformer:
    number = config.number
    switch = config.switch
    fields = dict(MODEL_TYPES[kind])
    for key, names in SWITCHES.items():
        if config.values.get(key) is not None:
            fields |= dict.fromkeys(names, switch(key))
    if switch("use_qk_norm") or switch("qk_layernorm"):
        fields["qk_norm"] = "whole"
    if switch("use_parallel_residual") and kind == "stablelm":
        fields |= PARALLEL
    if switch("parallel_attn", True) and kind == "falcon":
        both = 2 if switch("new_decoder_architecture") else 1
        fields["norms_per_layer"] = number("num_ln_in_parallel_attn", default=both)
    hidden = number("hidden_size", "n_embd", "n_embed", "d_model")
    heads = number("num_attention_heads", "n_head", "n_heads", "num_heads")
    if switch("multi_query", kind in {"falcon", "gpt_bigcode"}) and not switch("new_decoder_architecture"):
        fields["kv_heads"] = 1
    else:  # many model types default to fewer key-value heads
        equal = heads if kind == "llama" or "deepseek" in kind or not fields.get("gated") else None
        fields["kv_heads"] = number("num_key_value_heads", "num_kv_heads", default=equal)
    if head_dim := number("head_dim", default=0):
        fields["head_dim"] = head_dim
    fields["ffn"] = number("intermediate_size", "n_inner", "ffn_dim", "ffn_hidden_size", default=4 * hidden)
    if kind.endswith("_moe"):
        fields["ffn"] = number("moe_intermediate_size")
        fields["shared_ffn"] = number("shared_expert_intermediate_size", default=0)
    if kind.startswith("deepseek"):
        fields |= _latent(config)
    longest = number("max_position_embeddings", "n_positions", "max_seq_len", "seq_length", default=2048)
    is_encoder = MODEL_TYPES[kind] is BERT
    if is_encoder or kind in {"gpt2", "gpt_bigcode", "gpt_neo", "opt"}:
        fields["positions"] = longest + (2 if kind == "opt" else 0)
        fields["positions"] += number("type_vocab_size", default=2) if is_encoder else 0
        longest -= 2 if kind.endswith("roberta") else 0  # Its positions start after the padding index.
        if sequence and sequence > longest:
            raise JobError(
                f"sequence = {sequence}: {config.path} has {longest} learnt positions", "use a shorter sequence"
            )
    layers = number("num_hidden_layers", "n_layer", "n_layers", "num_layers")
    fields["window"], fields["windowed"] = _window(config, kind, layers)
    return Transformer(
        layers=layers,
        hidden=hidden,
        heads=heads,
        sequence=sequence or longest,
        vocabulary=number("vocab_size"),
        experts=number("num_local_experts", "num_experts", "n_routed_experts", default=1),
        experts_per_token=number("num_experts_per_tok", default=1),
        **fields,
    )


def _latent(config: Config) -> dict[str, Any]:
    """Read DeepSeek's latent attention, experts and leading dense layers."""
    number = config.number
    rotary = number("qk_rope_head_dim")
    each = number("moe_intermediate_size")
    return {
        "latent": Latent(number("kv_lora_rank"), number("q_lora_rank", default=0), rotary, number("v_head_dim")),
        "head_dim": number("qk_nope_head_dim") + rotary,
        "kv_heads": None,
        "ffn": each,
        "shared_ffn": each * number("n_shared_experts", default=0),
        "dense_layers": number("first_k_dense_replace", default=0),
        "dense_ffn": number("intermediate_size"),
    }


def _window(config: Config, kind: str, layers: int) -> tuple[int, int]:
    """The window of attention, and how many layers have it."""
    width, every = WINDOWS.get(kind, (0, 0))
    key = "window_size" if kind == "gpt_neo" else "sliding_window"
    if key in config.values:
        width = config.number(key, default=0)
    if not width or not config.switch("use_sliding_window", not kind.startswith("qwen")):
        return 0, 0
    if types := config.values.get("layer_types"):
        return width, list(types).count("sliding_attention")
    every = config.number("sliding_window_pattern", default=every)
    whole = layers // every if every else 0
    if kind.startswith("qwen"):
        whole = min(layers, config.number("max_window_layers", default=layers))
    return width, layers - whole
