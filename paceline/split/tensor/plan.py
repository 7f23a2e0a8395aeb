"""Choose the style of each layer, and check that the model's sizes allow it.

For a model without a plan, the names and sizes of its layers suggest one. They do not prove how qkv is packed or what
an attribute counts, so `verification.py` tests each proposal. Where an automatic plan does not fit, the fallback plan
splits each linear layer on its own, which needs no knowledge of the code around it.
"""

import difflib
import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from operator import attrgetter

from torch import nn

from paceline.config.tensor_styles import STYLES, Style, parse_style
from paceline.errors import ModelError
from paceline.model.passes.blocks import find_block_lists
from paceline.split.tensor.layers import TensorSplit, linear_features, parameter_splits
from paceline.utils import log
from paceline.utils.torch_private import own_parameters

Plan = dict[str, Style]
"""Styles by the full name of a module or an integer attribute."""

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

FALLBACK = (
    "Tensor parallelism falls back to splitting linear layers one by one, which gives the same result but "
    "communicates more. The reason"
)

_Features = dict[str, tuple[int, int]]


def make_plan(model: nn.Module, ranks: int, table: Mapping[str, str] | None, splits_vocabulary: bool = True) -> Plan:
    """Resolve the user's table, or else the model's `tp_plan`, or else the built-in rules and their fallback.

    Args:
        model: The whole model, which is not changed.
        ranks: The number of tensor ranks.
        table: The user's styles by name pattern.
        splits_vocabulary: Whether to follow a `tp_plan` for the embedding and the head too.

    Raises:
        ModelError: There is nothing to split, or the user's plan does not fit the model.
    """
    plan = _parse(_match_table(model, table)) if table else _automatic_plan(model, ranks, splits_vocabulary)
    if not any(style.splits_weight for style in plan.values()):
        raise ModelError(
            f"Tensor parallelism found no layers to split in {type(model).__name__}",
            'name them, as in parallel={"tensor_plan": {"blocks.*.up": "colwise", "blocks.*.down": "rowwise"}}. '
            "If they are parametrized, or are not plain linear layers, use fsdp",
        )
    _validate(model, plan, ranks)
    return plan


def block_name(name: str) -> str:
    """Return the outermost numbered module above a layer, or "" if there is none.

    >>> block_name("model.layers.3.mlp.0")
    'model.layers.3'
    """
    match = re.match(r"((?:[^.]+\.)*?\d+)\.", name)
    return match[1] if match else ""


def subplan(plan: Plan, prefix: str) -> Plan:
    """Return the entries below a module, named relative to it."""
    start = f"{prefix}." if prefix else ""
    return {name.removeprefix(start): style for name, style in plan.items() if name.startswith(start)}


def region_name(model: nn.Module, plan: Plan, name: str) -> str:
    """Return the innermost callable module above `name` that has both a column-wise and a row-wise layer.

    Raises:
        ModelError: There is none, so split activations would reach code that expects whole ones.
    """
    prefix = name
    while prefix:
        prefix = prefix.rpartition(".")[0]
        styles = subplan(plan, prefix).values()
        has_pair = any(style.has_split_output for style in styles) and any(style.has_split_input for style in styles)
        if has_pair and type(model.get_submodule(prefix)).forward is not nn.Module.forward:
            return prefix
    raise ModelError(
        f"The tensor plan's entry for {name} needs a colwise layer that is followed by a rowwise layer",
        'add the missing layer, or split a single layer with "colwise_gather_output" or "rowwise_split_input"',
    )


def _automatic_plan(model: nn.Module, ranks: int, splits_vocabulary: bool) -> Plan:
    declared = _declared_table(model)
    # The embedding and head are optional, since many vocabularies have an odd size. Some models declare nothing else.
    optional = {name: style for name, style in _parse(declared).items() if style.is_standalone and not block_name(name)}
    required = {name: style for name, style in declared.items() if name not in optional}
    plan = _parse(_without_unknown_styles(required) if required else propose_table(model))
    plan, misfit = _replace_misfits(model, plan, ranks)
    layers = _fallback_candidates(model, only_blocks=not splits_vocabulary)
    reason = str(misfit or "")
    if not any(style.splits_weight and (name in layers or block_name(name)) for name, style in plan.items()):
        plan = _fallback_plan(model, [name for name in layers if name not in optional], ranks) | plan
        reason = (
            reason or f"no built-in rule matches the layers of {type(model).__name__}; a `tensor_plan` can pair them"
        )
    if misfit and not plan:
        raise misfit
    if reason and plan:
        log.notice(f"{FALLBACK}: {reason}.")
    return optional | plan if splits_vocabulary and not _misfit(model, optional | plan, ranks) else plan


def _replace_misfits(model: nn.Module, plan: Plan, ranks: int) -> tuple[Plan, ModelError | None]:
    """Give the fallback plan to each attention or MLP that cannot be split as planned. Also return the first cause."""
    if (misfit := _misfit(model, plan, ranks)) is None:
        return plan, None
    groups: dict[str, Plan] = defaultdict(dict)
    for name, style in plan.items():
        try:
            groups[name if style.is_standalone else region_name(model, plan, name)][name] = style
        except ModelError:
            groups[name][name] = style
    result: Plan = {}
    for group in groups.values():
        layers = [name for name, style in group.items() if style.splits_weight]
        result |= _fallback_plan(model, layers, ranks) if _misfit(model, group, ranks) else group
    return result, misfit


def _fallback_candidates(model: nn.Module, only_blocks: bool) -> list[str]:
    """Return the names of the linear layers in the model's blocks, or of all if the blocks have none."""
    layers: list[str] = []
    for name, module in model.named_modules():
        is_adapter = bool(layers) and name.startswith(f"{layers[-1]}.")
        parent = model.get_submodule(name.rpartition(".")[0])
        # `nn.MultiheadAttention` reads the weight of its output layer instead of calling it.
        if name and linear_features(module) and not is_adapter and not isinstance(parent, nn.MultiheadAttention):
            layers.append(name)
    blocks = tuple(f"{name}." for each in find_block_lists(model) for name in each)
    inside = [name for name in layers if f"{name}.".startswith(blocks) or block_name(name)]
    return inside if inside or only_blocks else layers


def _fallback_plan(model: nn.Module, names: Iterable[str], ranks: int) -> Plan:
    """Split each of these layers on its own. One that is tied, or has no dimension that divides, stays replicated."""
    plan: Plan = {}
    for name in names:
        inputs, outputs = linear_features(model.get_submodule(name)) or (0, 0)
        styles = STYLES["colwise_gather_output"], STYLES["rowwise_split_input"]
        for style in styles if outputs >= inputs else reversed(styles):
            if not _misfit(model, {name: style}, ranks):
                plan[name] = style
                break
    return plan


def _parse(table: Mapping[str, str]) -> Plan:
    return {name: style for name, text in table.items() if (style := parse_style(text)) and style.kind != "replicated"}


def _matches(name: str, pattern: str) -> bool:
    """Match the end of a name, so that wrappers such as PEFT's need no prefix. A wildcard does not cross a dot."""
    words = name.split(".")
    patterns = pattern.split(".")
    return len(words) >= len(patterns) and all(map(fnmatchcase, reversed(words), reversed(patterns)))


def _match_table(model: nn.Module, table: Mapping[str, str]) -> dict[str, str]:
    modules = [name for name, _ in model.named_modules() if name]
    integers = [
        f"{prefix}.{name}".lstrip(".")
        for prefix, module in model.named_modules()
        for name, value in vars(module).items()
        if type(value) is int
    ]
    matched: dict[str, str] = {}
    for pattern, style in table.items():
        kind, candidates = ("integer attribute", integers) if style == "divide" else ("module", modules)
        names = [pattern] if pattern in candidates else [name for name in candidates if _matches(name, pattern)]
        if not names:
            nearest = difflib.get_close_matches(pattern, candidates, cutoff=0)
            raise ModelError(
                f"The tensor plan's pattern {pattern!r} matches no {kind} of {type(model).__name__}",
                f"the nearest names are {', '.join(nearest)}",
            )
        matched |= dict.fromkeys(names, style)
    return matched


def _declared_table(model: nn.Module) -> dict[str, str]:
    """Collect the `tp_plan` of the model and of the models that it wraps."""
    table: dict[str, str] = {}
    for prefix, module in model.named_modules():
        declared = getattr(module, "tp_plan", None)
        for pattern, style in declared.items() if isinstance(declared, Mapping) else ():
            for name in _expand(module, pattern.split(".")):
                table.setdefault(f"{prefix}.{name}".lstrip("."), style)
    return table


def _expand(module: nn.Module, patterns: list[str]) -> Iterator[str]:
    first, *rest = patterns
    if not rest and (first in own_parameters(module) or type(vars(module).get(first)) is int):
        yield first
    for name, child in module.named_children():
        if fnmatchcase(name, first):
            yield from (f"{name}.{tail}" for tail in _expand(child, rest)) if rest else [name]


def _without_unknown_styles(table: dict[str, str]) -> dict[str, str]:
    """Drop the whole attention or MLP around an unknown style, because the styles in it depend on each other."""
    unknown = {name: str(style) for name, style in table.items() if parse_style(style) is None}
    dropped = {_sublayer_name(name) for name in unknown}
    if dropped:
        names = sorted({re.sub(r"\.\d+\.", ".*.", name) for name in dropped})
        log.notice(
            f"Every tensor rank holds all of {', '.join(names)}, because the model's tp_plan gives it unsupported "
            f"styles ({', '.join(sorted(set(unknown.values())))}). Add `fsdp` to shard it."
        )
    return {name: style for name, style in table.items() if _sublayer_name(name) not in dropped}


def _sublayer_name(name: str) -> str:
    block = block_name(name)
    return ".".join(name.split(".")[: block.count(".") + 2]) if block else name


def _misfit(model: nn.Module, plan: Plan, ranks: int) -> ModelError | None:
    try:
        _validate(model, plan, ranks)
        for name, style in plan.items():
            if not style.is_standalone:
                region_name(model, plan, name)
    except ModelError as error:
        return error
    return None


def _validate(model: nn.Module, plan: Plan, ranks: int) -> None:
    splits: dict[tuple[nn.Module, str], TensorSplit] = {}
    head_counts: list[tuple[int, str]] = []
    sizes: list[tuple[int, str]] = []
    for name, style in plan.items():
        parent, _, last = name.rpartition(".")
        target = attrgetter(name)(model)
        if style.kind == "divide":
            (head_counts if last in HEAD_COUNTS else sizes).append((target, f"{name} = {target}"))
        if not style.splits_weight:
            continue
        head_width = 0 if style.is_standalone else _head_width(model.get_submodule(parent))
        for leaf, attribute, split in parameter_splits(name, target, style, ranks):
            splits[leaf, attribute] = split
            for size in split.sections:
                sizes.append((size, f"the {size} {'rows' if style.kind == 'embedding' else 'features'} of {name}"))
                if head_width and size % head_width == 0:
                    head_counts.append((size // head_width, f"the {size // head_width} attention heads of {name}"))
    _check_divisible(head_counts + sizes, ranks)
    _check_tied_weights(model, splits)


def _head_width(module: nn.Module) -> int:
    return next((width for name in ("head_dim", "head_size") if type(width := vars(module).get(name)) is int), 0)


def _check_divisible(sizes: list[tuple[int, str]], ranks: int) -> None:
    culprit = next((text for size, text in sizes if size % ranks), None)
    if culprit is None:
        return
    common = math.gcd(*(size for size, _ in sizes))
    valid = [count for count in range(2, common + 1) if common % count == 0]
    fix = "no size above 1 divides every layer, so use `fsdp` or `pipeline`, or split fewer layers with `tensor_plan`"
    if valid:
        fix = f"the nearest size that divides every layer is tensor={min(valid, key=lambda count: abs(count - ranks))}"
    raise ModelError(f"tensor={ranks} does not divide {culprit}", fix)


def _check_tied_weights(model: nn.Module, splits: dict[tuple[nn.Module, str], TensorSplit]) -> None:
    uses: dict[nn.Parameter, dict[TensorSplit | None, str]] = defaultdict(dict)
    for prefix, module in model.named_modules():
        for attribute, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            uses[parameter][splits.get((module, attribute))] = f"{prefix}.{attribute}".lstrip(".")
    for names in uses.values():
        if len(names) > 1:
            raise ModelError(
                f"{' and '.join(names.values())} are tied, but the tensor plan splits them differently",
                'split neither, or pair "embedding_rowwise" with "colwise_gather_output"',
            )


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
        (inputs, hidden) = linears[ups[0]]
        is_gated = len(ups) == 2
        if is_gated and (inputs == hidden or linears[ups[1]] != (inputs, hidden)):
            continue
        if linears[down][0] == hidden:
            return dict.fromkeys(ups, "colwise") | {down: "rowwise"}
    return {}
