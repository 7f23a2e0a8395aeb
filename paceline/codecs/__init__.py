"""Compression for gradients and model updates: the values of the `codec` and `codec_down` settings."""

import importlib
import pkgutil

from paceline.codecs.compatibility import check
from paceline.codecs.core import REGISTRY, Codec, Form, Plain, label, parse, share
from paceline.codecs.half import Half
from paceline.codecs.low_rank import PowerSGD
from paceline.codecs.quantization import Int2, Int4, Int8, Int16, Sign
from paceline.codecs.sparsification import RandK, SparseTwoBit, TopK

# A codec registers itself when its module is imported, so a new one needs no line here.
for _module in pkgutil.iter_modules(__path__):
    importlib.import_module(f"{__name__}.{_module.name}")

__all__ = [
    "REGISTRY",
    "Codec",
    "Form",
    "Half",
    "Int2",
    "Int4",
    "Int8",
    "Int16",
    "Plain",
    "PowerSGD",
    "RandK",
    "Sign",
    "SparseTwoBit",
    "TopK",
    "check",
    "label",
    "parse",
    "share",
]
