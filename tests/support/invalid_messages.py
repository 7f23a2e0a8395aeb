"""Generate well-typed messages with random field values."""

import math
import random
from typing import Any

from msgspec import inspect

from paceline.protocol import messages as m

INTS = [-(2**63), -7, -1, 0, 0, 1, 1, 2, 3, 11, 2**31, 2**63 - 1]
FLOATS = [math.nan, math.inf, -math.inf, -1.0, 0.0, 0.5, 1e308]
TEXTS = ["", "x", "weight", "float32", "torch.optim.sgd:SGD", "os:system", "../../x", "/proc/self/mem", "\0", "ü" * 99]


def nonsense(rng: random.Random, kinds: Any = m.MESSAGES) -> Any:
    """A random message of one of these kinds."""
    return _value(rng, inspect.type_info(kinds))


def _value(rng: random.Random, kind: inspect.Type) -> Any:
    match kind:
        case inspect.StructType(cls=cls, fields=fields):
            given = [field for field in fields if field.required or rng.random() < 0.7]
            return cls(**{field.name: _value(rng, field.type) for field in given})
        case inspect.UnionType(types=types):
            return _value(rng, rng.choice(types))
        case inspect.LiteralType(values=values):
            return rng.choice(values)
        case inspect.TupleType(item_types=items):
            return tuple(_value(rng, item) for item in items)
        case inspect.VarTupleType(item_type=item):
            return tuple(_value(rng, item) for _ in range(rng.randint(0, 3)))
        case inspect.ListType(item_type=item):
            return [_value(rng, item) for _ in range(rng.randint(0, 3))]
        case inspect.DictType(key_type=key, value_type=value):
            return {_value(rng, key): _value(rng, value) for _ in range(rng.randint(0, 2))}
        case inspect.IntType():
            return rng.choice(INTS)
        case inspect.FloatType():
            return rng.choice(FLOATS)
        case inspect.BoolType():
            return rng.random() < 0.5
        case inspect.NoneType():
            return None
        case inspect.AnyType():
            return rng.choice([None, True, rng.choice(INTS), rng.choice(FLOATS), rng.choice(TEXTS), [], {"x": 1}])
        case _:
            return rng.choice(TEXTS)
