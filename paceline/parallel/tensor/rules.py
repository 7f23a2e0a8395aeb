"""Propose a plan for a model that has none, from the names and sizes of its layers.

Structure does not prove how qkv is packed or what an attribute counts. `verification.py` tests each proposal.
"""

from __future__ import annotations

from torch import nn

from paceline.parallel.tensor.layers import linear_features

HEAD_COUNTS = (
    "heads",
    "n_head",
    "n_heads",
    "nhead",
    "num_heads",
    "n_kv_heads",
    "num_kv_heads",
    "num_key_value_heads",
    "n_local_heads",
    "n_local_kv_heads",
)
_WIDTHS = ("split_size", "n_embd", "embed_dim")
_FUSED_QKV = ("qkv", "c_attn", "qkv_proj", "to_qkv", "wqkv")
_SEPARATE_QKV = (("q_proj", "k_proj", "v_proj"), ("wq", "wk", "wv"))
_ATTENTION_OUTPUTS = ("out", "proj", "c_proj", "o_proj", "out_proj", "to_out", "wo")

_Features = dict[str, tuple[int, int]]


def propose_table(model: nn.Module) -> dict[str, str]:
    """Return the style of each attention and MLP layer that a rule recognizes, by name."""
    table = {}
    for prefix, module in model.named_modules():
        linears = {name: features for name, child in module.named_children() if (features := linear_features(child))}
        if type(module).forward is not nn.Module.forward:
            for name, style in (_attention(module, linears) or _mlp(module, linears)).items():
                table[f"{prefix}.{name}".lstrip(".")] = style
    return table


def _attention(module: nn.Module, linears: _Features) -> dict[str, str]:
    output = next((name for name in _ATTENTION_OUTPUTS if name in linears), None)
    if output is None:
        return {}
    width = linears[output][0]
    table = {name: "fused_qkv" for name in _FUSED_QKV if name in linears and linears[name][1] == 3 * width}
    table |= {name: "colwise" for names in _SEPARATE_QKV if set(names) <= set(linears) for name in names}
    if not table:
        return {}
    table[output] = "rowwise"
    table |= {name: "divide" for name in (*HEAD_COUNTS, *_WIDTHS) if type(vars(module).get(name)) is int}
    norms = [name for name, _ in module.named_children() if name in ("q_norm", "k_norm")]
    return table | dict.fromkeys(norms, "replicated_with_grad_allreduce")


def _mlp(module: nn.Module, linears: _Features) -> dict[str, str]:
    """Match one projection into a hidden layer, or two if it is gated, and one out of it."""
    if type(module) in (nn.TransformerEncoderLayer, nn.TransformerDecoderLayer):
        return {"linear1": "colwise", "linear2": "rowwise"}
    has_other_parameters = any(name.split(".")[0] not in linears for name, _ in module.named_parameters())
    if has_other_parameters or len(linears) not in (2, 3):
        return {}
    for down in reversed(linears):
        ups = [name for name in linears if name != down]
        (inputs, hidden), is_gated = linears[ups[0]], len(ups) == 2
        if is_gated and (inputs == hidden or linears[ups[1]] != (inputs, hidden)):
            continue
        if linears[down][0] == hidden:
            return dict.fromkeys(ups, "colwise") | {down: "rowwise"}
    return {}
