"""Convert the value of one setting from how users type it to its declared type and canonical spelling."""

import dataclasses
import functools
import os
import re
from collections.abc import Iterable, Mapping
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from paceline.config import backends, server_placement
from paceline.costs.units import BitsPerSecond, Bytes, Seconds, UnitError
from paceline.errors import JobError, nearest
from paceline.policies import REGISTRY, Policy, find, settings
from paceline.utils.user_input import canonical

SYNONYMS = {
    "when": {"sync": "bsp", "synchronous": "bsp", "async": "asp", "asynchronous": "asp", "stale-synchronous": "ssp"},
    "codec": {
        "fp16": "half", "float16": "half", "bf16": "half:bf16", "bfloat16": "half:bf16", "off": "none",
        "16bit": "int16", "8bit": "int8", "4bit": "int4", "2bit": "int2", "1bit": "sign",
    },
    "tls": {"true": "on", "yes": "on", "false": "off", "no": "off"},
    "precision": {  # A script may pass on what it gives to PyTorch, accelerate or Lightning.
        "float32": "fp32", "none": "fp32", "no": "fp32", "bfloat16": "bf16", "bf16-mixed": "bf16",
        "float16": "fp16", "half": "fp16", "16-mixed": "fp16",
    },
}  # fmt: skip
BOOLEANS = {"yes": "true", "on": "true", "no": "false", "off": "false"}
FIXES: dict[Any, str] = {
    int: "give a whole number",
    float: "give a number",
    bool: "give true or false",
    str: "give text",
    tuple[int, ...]: "give whole numbers with commas between them, such as 2,4",
    tuple[float, ...]: "give numbers with commas between them, such as 3,1",
}
UNITS = {"_bits_per_s": BitsPerSecond, "_bytes": Bytes, "_s": Seconds}
"""The quantity that a setting accepts as text, by the end of its name."""


@functools.cache
def field_types(cls: type) -> dict[str, Any]:
    hints = get_type_hints(cls)
    return {f.name: hints[f.name] for f in dataclasses.fields(cls)}


def convert(name: str, kind: Any, value: Any, strict: bool = False) -> Any:
    """Return `value` as the type `kind`. Raises JobError, which names the setting."""
    if kind is Policy:
        return policy(value)
    if kind is server_placement.Servers:
        return server_placement.parse(value)
    choices = [str(choice) for choice in get_args(kind)] if get_origin(kind) is Literal else []
    clean = os.fspath(value) if isinstance(value, os.PathLike) else value
    try:
        if choices and isinstance(value, str | bool):
            clean = canonical(str(value), choices, SYNONYMS.get(name))
        elif value is None and name.startswith(("codec", "log_with")):
            clean = "none"
        elif name == "precision":  # a torch.dtype, or None
            clean = canonical(str(value).removeprefix("torch."), choices, SYNONYMS[name])
        elif name == "recompute":
            word = canonical(str(value), ("true", "false"), BOOLEANS | {"all": "true", "none": "false"})
            clean = {"true": 1, "false": 0}.get(word, value)
        elif name == "slow" and isinstance(value, Mapping):
            clean = {rank: str(factor).rstrip("xX×") for rank, factor in value.items()}
        elif isinstance(value, str):
            clean = _from_text(name, kind, value)
        return msgspec.convert(clean, kind, strict=strict, str_keys=True)
    except UnitError as error:
        raise JobError(f"{name}: {error.what}", error.fix) from None
    except msgspec.ValidationError as error:
        if choices:
            raise JobError(f"{name} = {value!r} is not known", nearest(str(value), choices)) from None
        raise JobError(f"{name} = {value!r}", FIXES.get(kind, str(error))) from None


def _from_text(name: str, kind: Any, text: str) -> Any:
    unit = next((unit for suffix, unit in UNITS.items() if name.endswith(suffix)), None)
    if unit and kind in (int, float) and re.search(r"\d.*[^\d\s.]\s*$", text):
        return round(unit(text)) if kind is int else float(unit(text))
    if name in ("every", "save_every"):
        count = re.fullmatch(r"\s*(\d{1,18})\s*(steps?|updates?)?\s*", text.lower())
        if name == "save_every" and not count and text.strip().lower() != "auto":
            Seconds(text.lower())  # Raise here, so that the error names the setting.
        return int(count[1]) if count else text.strip().lower()
    if name in ("hosts", "env"):
        return [each.strip() for each in text.split(",")] if text.strip() else []
    if name == "send":  # A path may have commas.
        return [text] if text else []
    if name == "via":
        return short_form(text, backends.KINDS, {})
    if name == "network":
        return re.sub(r",\s*(?=[\d.]+\s*[mu]?s\b)", " ", text)  # "100mbit, 20ms"
    if kind is float and re.fullmatch(r"\.\d+|\d+\.", text):
        return float(text)
    if kind is bool:
        return canonical(text, ("true", "false"), BOOLEANS)
    return text.strip().replace("_", "") if kind in (int, float) else text


def short_form(text: str, kinds: Mapping[str, type], synonyms: Mapping[str, str]) -> str:
    """Spell `kind:first,second` canonically. Words that match no known choice stay as they are.

    >>> short_form("All-Reduce: TORCH", backends.KINDS, {})
    'allreduce:torch'
    """
    kind, colon, rest = text.partition(":")
    kind = canonical(kind, [*kinds, "auto"], synonyms)
    types: Iterable[Any] = field_types(kinds[kind]).values() if kind in kinds else ()
    choices = [choice for each in types for choice in get_args(each) if isinstance(choice, str)]
    choices += getattr(kinds.get(kind), "named_choices", ())
    return kind + colon + ",".join(canonical(word.strip(), choices) for word in rest.split(","))


def policy(value: Any) -> Policy:
    """Return the policy that a Policy object, a short form or a table with `kind` describes.

    Raises:
        JobError: The kind or a setting is unknown, or a value is out of range.

    >>> policy("quorum:3"), policy("asp:inverse"), policy({"kind": "ssp", "slack": 2})
    (Quorum(k=3, grace_s=0.0, late='drop'), ASP(staleness='inverse', lam=0.04), SSP(slack=2))
    """
    if isinstance(value, Policy):
        return value
    if isinstance(value, str):
        kind, _, rest = value.partition(":")
        given = {}
        words = rest.split(",") if rest else []
    elif isinstance(value, Mapping) and "kind" in value:
        given = dict(value)
        words = []
        kind = str(given.pop("kind"))
    else:
        raise JobError(f"when = {value!r}", f'give "ssp:3", or a table whose kind is one of {", ".join(REGISTRY)}')
    cls = find(canonical(kind, REGISTRY, SYNONYMS["when"]))
    types = field_types(cls)  # type: ignore[arg-type]
    defaults = settings(cls)
    shown = [key if default is dataclasses.MISSING else f"{key}={default}" for key, default in defaults.items()]
    signature = f"its settings: {', '.join(shown) or 'none'}"
    if len(words) > len(types):
        raise JobError(f"{value!r} has {len(words)} settings, {cls.kind} has {len(types)}", signature)
    for positional, word in zip(types, words, strict=False):
        key, equals, text = word.partition("=")
        given[key if equals else positional] = (text if equals else word).strip()
    values = {}
    for typed, item in given.items():
        if (key := canonical(str(typed), types)) not in types:
            raise JobError(f"unknown setting 'when.{key}'", nearest(key, list(types)))
        values[key] = convert(f"when.{key}", types[key], item, strict=not isinstance(item, str))
    if missing := [key for key, default in defaults.items() if default is dataclasses.MISSING and key not in values]:
        raise JobError(f"{cls.kind} needs {', '.join(missing)}", signature)
    return cls(**values)


def label(value: Policy) -> str:
    """Return a policy's short form, which `policy` reads back. Trailing defaults are omitted, except for integers.

    >>> label(policy("ssp:3")), label(policy("asp:compensate")), label(policy("bsp"))
    ('ssp:3', 'asp:compensate', 'bsp')
    """
    shown = [(getattr(value, f.name), f.default) for f in dataclasses.fields(value)]
    while shown and shown[-1][0] == shown[-1][1] and not isinstance(shown[-1][0], int):
        shown.pop()
    return f"{value.kind}:" + ",".join(str(item) for item, _ in shown) if shown else value.kind


def count_range(name: str, value: Any) -> tuple[int, int] | None:
    """Return the minimum and maximum of "2:8", "2-8" or "2..8", or None if the value is no range."""
    if not (found := re.fullmatch(r"\s*(\d{1,18})\s*(?::|-|\.\.)\s*(\d{1,18})\s*", str(value))):
        return None
    if int(found[1]) > int(found[2]):
        raise JobError(f"{name} = {value!r}", 'give the minimum first, as in "2:8"')
    return int(found[1]), int(found[2])
