"""Quantities with checked units, so that a wrong unit raises an error.

Each quantity is a float in its base unit. Letter case matters only where it decides the meaning, as in GB and Gb.

>>> Seconds("10 ms"), Bytes("16 GB"), BitsPerSecond("100 Gbit/s")
(Seconds('10 ms'), Bytes('16 GB'), BitsPerSecond('100 Gbit/s'))
>>> Bytes("16 GiB") == 16 * 2**30
True
>>> BitsPerSecond("12.5 GB/s")
Traceback (most recent call last):
paceline.costs.units.UnitError: '12.5 GB/s' is a rate in bytes, but a rate in bits is expected; write '100 Gbit/s'
>>> Bytes(BitsPerSecond("1 Gbit/s"))
Traceback (most recent call last):
paceline.costs.units.UnitError: 1 Gbit/s is a rate in bits, but a size is expected; write a size as '8 GB'

Arithmetic returns plain floats. `checked` converts a formula's arguments to their annotated quantities.
"""

import functools
import inspect
import math
import re
from collections.abc import Callable, Collection
from typing import Any, ClassVar, Literal, get_args, get_origin, get_type_hints

from paceline.errors import JobError, nearest
from paceline.utils.user_input import canonical

DECIMAL = {"": 1.0, "k": 1e3, "K": 1e3, "M": 1e6, "G": 1e9, "T": 1e12, "P": 1e15, "E": 1e18, "Z": 1e21}
SMALL = {"n": 1e-9, "u": 1e-6, "\u00b5": 1e-6, "\u03bc": 1e-6, "m": 1e-3}  # the micro sign, and the Greek letter
BINARY = {"Ki": 2.0**10, "Mi": 2.0**20, "Gi": 2.0**30, "Ti": 2.0**40}
WORDS = {"": 1.0, "kilo": 1e3, "mega": 1e6, "giga": 1e9, "tera": 1e12, "peta": 1e15}
MAGNITUDES = {**DECIMAL, "B": 1e9, "bn": 1e9, "thousand": 1e3, "million": 1e6, "billion": 1e9, "trillion": 1e12}
SYNONYMS = {
    "float64": "fp64", "double": "fp64", "float32": "fp32", "float": "fp32", "tfloat32": "tf32", "float16": "fp16",
    "half": "fp16", "bfloat16": "bf16", "mixed": "mixed16", "bf16-mixed": "mixed16", "fp16-mixed": "mixed16",
    "16-mixed": "mixed16", "8bit": "int8", "4bit": "int4", "1bit": "sign",
    "true": "yes", "on": "yes", "false": "no", "off": "no", "gaussian": "normal", "exp": "exponential",
    "square-root": "sqrt", "zb-h1": "zero-bubble", "speed": "time", "price": "cost",
    "16bit": "int16", "2bit": "int2",
}  # fmt: skip
MAX_LIST_ITEMS = 2000


class UnitError(JobError, TypeError):
    """A quantity has a wrong or missing unit, or is out of range."""


class Quantity(float):
    """A finite number of 0 or more in `unit`, given as such a number or as text. Raises UnitError."""

    called: ClassVar[str] = "a number"
    """The quantity's name in error messages."""
    unit: ClassVar[str] = ""
    names: ClassVar[dict[str, float]] = {}
    """Each accepted unit and its value in the base unit."""
    shown: ClassVar[tuple[tuple[str, float], ...]] = ()
    """The units used for printing, in ascending order."""
    ambiguous: ClassVar[str] = "e"
    """A pattern of units that are rejected instead of being matched in another letter case."""
    most: ClassVar[float] = math.inf

    def __new__(cls, value: float | str) -> Any:
        if isinstance(value, Quantity) and not isinstance(value, cls):
            raise UnitError(f"{value} is {value.called}, but {cls.called} is expected", cls.written())
        number = cls._read(value) if isinstance(value, str) else float(value)
        if not 0 <= number <= cls.most or math.isinf(number):
            limits = "0 or more, and finite" if math.isinf(cls.most) else f"from 0 to {cls.most:g}"
            raise UnitError(f"{value!r} is out of range: {cls.called} is {limits}", cls.written())
        return super().__new__(cls, number)

    @classmethod
    def _read(cls, text: str) -> float:
        found = re.fullmatch(r"([-+]?[\d._]+(?:[eE][-+]?\d+)?)(.*)", text.strip(), re.DOTALL)
        try:
            number = float(found[1])  # type: ignore[index]
            spelling = "".join(found[2].split()).replace("/sec", "/s")  # type: ignore[index]
        except TypeError, ValueError:
            raise UnitError(f"{text!r} is not {cls.called}", cls.written()) from None
        if spelling in cls.names:
            return number * cls.names[spelling]
        if not spelling:
            raise UnitError(f"{text!r} has no unit", cls.written())
        if spelling.startswith(","):
            raise UnitError(f"the comma in {text!r} is ambiguous", "use a decimal point and no thousands separators")
        factors = {factor for name, factor in cls.names.items() if name.lower() == spelling.lower()}
        if len(factors) == 1 and not re.fullmatch(cls.ambiguous, spelling):
            return number * factors.pop()
        for other in (Bytes, BitsPerSecond, BytesPerSecond, Seconds, Flops, FlopsPerSecond, Watts):
            if spelling in other.names and spelling.upper() not in DECIMAL:
                value = other(text)
                bits = {(BitsPerSecond, BytesPerSecond): 8.0, (BytesPerSecond, BitsPerSecond): 1 / 8}.get((cls, other))
                twin = cls(value * bits) if bits else None
                fix = cls.written() if twin is None else f"write {str(twin)!r}"
                raise UnitError(f"{text!r} is {other.called}, but {cls.called} is expected", fix)
        raise UnitError(f"{text!r}: {'ambiguous' if factors else 'unknown'} unit {spelling!r}", cls.written())

    @classmethod
    def written(cls) -> str:
        """Return the fix shown with a parse error."""
        return f"write {cls.called} as {cls.example()!r}"

    @classmethod
    def example(cls) -> str:
        """One quantity of this kind, as text."""
        name, factor = cls.shown[len(cls.shown) // 2] if cls.shown else (cls.unit, 1.0)
        return str(cls(factor * 8)) if name or factor else "8"

    def __str__(self) -> str:
        if not self.shown:
            return f"{float(self):.4g}" + (f" {self.unit}" if self.unit else "")
        name, factor = self.shown[0]
        for name_, factor_ in self.shown:
            if float(self) >= factor_ * (1 - 1e-9):
                name = name_
                factor = factor_
        return f"{float(self) / factor:.4g}" + (f" {name}" if name else "")

    def __repr__(self) -> str:
        return f"{type(self).__name__}({str(self)!r})"

    def __format__(self, spec: str) -> str:
        return format(float(self), spec) if spec else str(self)


def _scaled(units: str, prefixes: dict[str, float], size: float = 1.0) -> dict[str, float]:
    return {prefix + unit: factor * size for unit in units.split(",") for prefix, factor in prefixes.items()}


def _printed(unit: str, prefixes: str, size: float = 1.0) -> tuple[tuple[str, float], ...]:
    every = {**DECIMAL, **SMALL}
    return tuple((prefix.strip() + unit, every[prefix.strip()] * size) for prefix in prefixes.split(","))


class Bytes(Quantity):
    """A size in bytes; GB is 10^9, GiB 2^30."""

    called = "a size"
    unit = "B"
    names: ClassVar = _scaled("B,byte,bytes", DECIMAL | BINARY | WORDS) | BINARY | {key: DECIMAL[key] for key in "kMGT"}
    ambiguous = "([A-Z]i?)?b"
    shown = _printed("B", ",k,M,G,T,P")

    @property
    def gib(self) -> float:
        """The size in GiB (2^30 bytes)."""
        return float(self) / 2**30


class BitsPerSecond(Quantity):
    """Link bandwidth in bits per second."""

    called = "a rate in bits"
    unit = "bit/s"
    names: ClassVar = _scaled("bit/s,bits/s,bit,bits,bps,b/s", DECIMAL | WORDS) | {"G": 1e9, "GbE": 1e9}
    ambiguous = ".*([bB]/[sS]|Bps)"
    shown = _printed("bit/s", ",k,M,G,T")

    @property
    def bytes_per_s(self) -> float:
        """The same rate in bytes per second: the one place where bits become bytes."""
        return float(self) / 8


class BytesPerSecond(Quantity):
    """Memory or disk bandwidth in bytes per second."""

    called = "a rate in bytes"
    unit = "B/s"
    names: ClassVar = _scaled("B/s,Bps,byte/s,bytes/s", DECIMAL | BINARY | WORDS)
    ambiguous = "([A-Zk]i?)?b/[sS]|.*(bps|BPS)"
    shown = _printed("B/s", ",k,M,G,T")


class Seconds(Quantity):
    """A time in seconds."""

    called = "a time"
    unit = "s"
    names: ClassVar = {
        **_scaled("s,sec,secs,second,seconds", {"": 1.0, "milli": 1e-3, "micro": 1e-6, "nano": 1e-9, **SMALL}),
        **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60.0),
        **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600.0),
        **dict.fromkeys(("d", "day", "days"), 86400.0),
        **dict.fromkeys(("week", "weeks"), 7 * 86400.0),
        **dict.fromkeys(("y", "yr", "year", "years"), 365 * 86400.0),
    }
    shown = (("ns", 1e-9), ("µs", 1e-6), ("ms", 1e-3), ("s", 1.0), ("min", 60.0), ("h", 3600.0), ("d", 86400.0))


class Flops(Quantity):
    """Floating-point operations (a multiply-add is two)."""

    called = "a number of operations"
    unit = "FLOP"
    names: ClassVar = _scaled("FLOP,FLOPs", DECIMAL | WORDS)
    shown = _printed("FLOP", ",k,M,G,T,P,E,Z")


class FlopsPerSecond(Quantity):
    """Floating-point operations in a second."""

    called = "a rate of operations"
    unit = "FLOP/s"
    names: ClassVar = _scaled("FLOP/s,FLOPs/s,FLOPS", DECIMAL | WORDS)
    shown = _printed("FLOP/s", ",k,M,G,T,P,E,Z")


class Watts(Quantity):
    """Power in watts."""

    called = "a power"
    unit = "W"
    names: ClassVar = _scaled("W,watt,watts", {**DECIMAL, "m": 1e-3})
    shown = _printed("W", ",k,M,G")

    @classmethod
    def example(cls) -> str:
        return "400 W"


class Joules(Quantity):
    """Energy in joules."""

    called = "an energy"
    unit = "J"
    names: ClassVar = {**_scaled("J", DECIMAL), **_scaled("Wh", DECIMAL, 3600.0)}
    shown = (("J", 1.0), ("Wh", 3600.0), ("kWh", 3.6e6), ("MWh", 3.6e9), ("GWh", 3.6e12))


class Money(Quantity):
    """An amount in whatever currency the prices are in."""

    called = "an amount of money"
    unit = ""
    names: ClassVar = DECIMAL

    @classmethod
    def _read(cls, text: str) -> float:
        return super()._read(text.strip(" $€£"))

    def __str__(self) -> str:
        return f"{float(self):,.2f}"


class Number(Quantity):
    """A number without a unit, as a ratio or a learning rate; `7B` is 7e9."""

    called = "a plain number"
    ambiguous = "[emp]"  # also an exponent, milli and pico
    names: ClassVar = MAGNITUDES


class Ratio(Quantity):
    """A factor such as a speed-up, written `3` or `3x`."""

    called = "a ratio"
    names: ClassVar = {"": 1.0, "×": 1.0, "x": 1.0}

    @classmethod
    def example(cls) -> str:
        return "1.5"

    def __str__(self) -> str:
        return f"{float(self):.2f} ×" if self < 100 else f"{float(self):.4g} ×"


class Share(Quantity):
    """A fraction from 0 to 1; `50%` is 0.5."""

    called = "a share"
    names: ClassVar = {"": 1.0, "%": 0.01}
    most = 1.0

    @classmethod
    def example(cls) -> str:
        return "80%"

    def __str__(self) -> str:
        return f"{float(self):.1%}"


class Count(Quantity):
    """A whole number; `7B` and `7e9` are 7 000 000 000."""

    called = "a whole number"
    names: ClassVar = MAGNITUDES

    def __new__(cls, value: float | str) -> Any:
        made = super().__new__(cls, value)
        if float(made) != int(made):
            raise UnitError(f"{value!r} is not a whole number", "give one without a fraction")
        return made

    @classmethod
    def _read(cls, text: str) -> float:
        number = super()._read(text.replace(",", "") if re.fullmatch(r"[1-9]\d{0,2}(,\d{3})+", text.strip()) else text)
        return float(f"{number:.15g}") if number % 1 else number  # 4.1 * 1e6 is not quite whole

    def __str__(self) -> str:
        return str(int(self)) if self < 1e6 else f"{float(self):.4g}"


ONE = Count(1)
NO_TIME = Seconds(0)


def choice(name: str, value: object, choices: Collection[str]) -> str:
    """Return the choice that `value` spells or is a usual synonym of. Raises UnitError if there is none."""
    synonyms = SYNONYMS | (dict.fromkeys(("no", "off", "false"), "none") if "none" in choices else {})
    word = canonical(str(value), choices, synonyms)
    if word not in choices:
        raise UnitError(f"{name} = {value!r} is not known", nearest(str(value), list(choices)))
    return word


def checked[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a formula so that its arguments are parsed and checked according to their annotations.

    A wrong or missing unit raises UnitError. Tuples may be comma-separated text. Division by zero and overflow in the
    formula raise JobError.

    >>> @checked
    ... def double(time: Seconds) -> Seconds:
    ...     return Seconds(2 * time)
    >>> double("3 min")
    Seconds('6 min')
    >>> double(3)
    Traceback (most recent call last):
    paceline.costs.units.UnitError: time = 3 has no unit; give Seconds(3) or text such as '8 s'
    """

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        kinds = _kinds(function)
        made = [_convert(kinds[name], name, arg) for name, arg in zip(kinds, args, strict=False)]
        named = {name: _convert(kinds.get(name), name, arg) for name, arg in kwargs.items()}
        try:
            return function(*made, *args[len(made) :], **named)  # type: ignore[arg-type]
        except ZeroDivisionError:
            given = {**dict(zip(kinds, made, strict=False)), **named}
            zeros = ", ".join(f"{name} = 0" for name, value in given.items() if value == 0)
            raise JobError(zeros or "a division by 0", "give more than 0") from None
        except OverflowError:
            raise JobError("the result overflows", "use smaller inputs") from None

    return call


@functools.cache
def _kinds(function: Callable[..., Any]) -> dict[str, Any]:
    """Map each parameter to its Quantity, tuple or Literal type, or to None if it is unchecked."""
    found: dict[str, Any] = dict.fromkeys(inspect.signature(function).parameters)
    for name, hint in get_type_hints(function).items():
        inner = [item for item in get_args(hint) if item is not type(None)] if type(None) in get_args(hint) else [hint]
        if name != "return" and len(inner) == 1 and (_quantity(inner[0]) or get_origin(inner[0]) in (Literal, tuple)):
            found[name] = inner[0]
    return found


def _quantity(hint: Any) -> bool:
    return isinstance(hint, type) and issubclass(hint, Quantity)


def _convert(kind: Any, name: str, value: Any) -> Any:
    if value is None or type(value) is kind:
        return value
    if get_origin(kind) is Literal:
        return choice(name, value, get_args(kind))
    if get_origin(kind) is tuple:
        items = value.split(",") if isinstance(value, str) else value
        if isinstance(value, str) and len(items) > MAX_LIST_ITEMS:
            raise UnitError(f"{name} has {len(items)} items", f"give at most {MAX_LIST_ITEMS}")
        return tuple(_convert(get_args(kind)[0], name, item) for item in items)
    if not _quantity(kind):
        return value
    if not isinstance(value, (int, float, str)) or isinstance(value, bool):
        raise UnitError(f"{name} = {value!r}", kind.written())
    if kind.unit and not isinstance(value, (str, Quantity)):
        fix = f"give {kind.__name__}({value!r}) or text such as {kind.example()!r}"
        raise UnitError(f"{name} = {value!r} has no unit", fix)
    try:
        return kind(value)
    except UnitError as error:
        raise UnitError(f"{name}: {error.what}", error.fix) from None
