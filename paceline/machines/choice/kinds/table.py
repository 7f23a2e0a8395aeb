"""Find the kinds of ways in this folder, so that a new kind needs no entry in another file."""

import importlib
import inspect
import pkgutil
from typing import Any

from paceline.machines.choice import kinds
from paceline.machines.choice.kinds.base import WayKind


def find_kinds() -> dict[str, WayKind[Any]]:
    """Import the folder's modules, and return their kinds by name.

    Among equally fast ways, an earlier kind wins. Those with stages come last, because they must move the weights.
    """
    found = []
    for entry in pkgutil.iter_modules(kinds.__path__):
        module = importlib.import_module(f"{kinds.__name__}.{entry.name}")
        for _, member in inspect.getmembers(module, inspect.isclass):
            if issubclass(member, WayKind) and not inspect.isabstract(member):
                found.append(member())
    return {kind.name: kind for kind in sorted(found, key=lambda kind: (kind.has_stages, kind.name))}


KINDS = find_kinds()
