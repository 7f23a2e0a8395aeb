"""Find a model's repeated blocks, which are the unit of sharding, pipeline stages and recomputation."""

from collections.abc import Hashable, Iterator, Sequence
from fnmatch import fnmatchcase
from itertools import chain, compress, filterfalse
from operator import methodcaller
from typing import Any

from torch import nn

from paceline.errors import ModelError, nearest
from paceline.utils.torch_private import get_module_hooks, get_modules, own_modules

CONTAINERS = (nn.ModuleList, nn.ModuleDict, nn.Sequential)


def find_block_lists(model: nn.Module, names: str | Sequence[str] | None = ()) -> list[dict[str, nn.Module]]:
    """Return the named blocks, or else all disjoint lists of blocks, such as an encoder's and a decoder's.

    Each list has its blocks by name and in order. A name is a container of blocks, a single block, or a pattern in
    which `*` matches within one component. Raises ModelError for unknown or nested names.

    >>> [list(blocks) for blocks in find_block_lists(nn.Sequential(nn.Linear(2, 3), nn.ReLU(), nn.Linear(3, 1)))]
    [['0', '1', '2']]
    """
    if names:
        return [_named_blocks(model, [names] if isinstance(names, str) else names)]
    return list(_search(model, ""))


def _search(module: nn.Module, path: str) -> Iterator[dict[str, nn.Module]]:
    children = _children(module, path)
    inner = [blocks for name, child in children.items() for blocks in _search(child, name)]
    is_list = (
        isinstance(module, CONTAINERS)
        and (bool(path) or has_forward(module))  # a bare list at the top holds separate models
        and (not isinstance(module, nn.ModuleDict) or all(key.isdigit() for key in module))
        and all(map(has_forward, children.values()))
        and sum(_size({name: child}) > 0 for name, child in children.items()) > 1
    )
    # In Sequential(embedding, encoder, head), the encoder's layers are the better blocks.
    has_dominant_list = not _is_repeated(children) and any(
        _is_repeated(blocks) and 2 * _size(blocks) > _size(children) for blocks in inner
    )
    yield from [children] if is_list and not has_dominant_list else inner


def has_forward(module: nn.Module) -> bool:
    """Return False for a pure container, which cannot be called."""
    return type(module).forward is not nn.Module.forward or "forward" in vars(module)


def _named_blocks(model: nn.Module, names: Sequence[str]) -> dict[str, nn.Module]:
    modules = dict(model.named_modules(remove_duplicate=False))
    blocks: dict[str, nn.Module] = {}
    for name in names:
        if isinstance(modules.get(name), CONTAINERS):
            found = _children(modules[name], name)
        else:
            depth = name.count(".")
            found = {p: each for p, each in modules.items() if p and p.count(".") == depth and fnmatchcase(p, name)}
        if not found:
            containers = [path for path, each in modules.items() if path and isinstance(each, CONTAINERS)]
            choices = sorted(containers, key=lambda path: path.count("."))[:10] or list(_children(model, ""))
            raise ModelError(f"parallel.blocks names {name!r}, which matches no module", nearest(name, choices))
        blocks |= found
    for name, block in blocks.items():
        if not has_forward(block):
            raise ModelError(f"block {name} has no forward()", f"name the modules inside it, as in '{name}.*'")
        if outer := next((other for other in blocks if name.startswith(f"{other}.")), None):
            raise ModelError(f"block {name} is inside block {outer}", "name only one of them in parallel.blocks")
    return blocks


def _children(module: nn.Module, path: str) -> dict[str, nn.Module]:
    """Unlike `named_children`, list a module that is used twice under both names."""
    return {
        f"{path}.{name}" if path else name: child for name, child in own_modules(module).items() if child is not None
    }


def _is_repeated(blocks: dict[str, nn.Module]) -> bool:
    return len({type(block) for block in blocks.values()}) == 1


def _size(blocks: dict[str, nn.Module]) -> int:
    return sum(parameter.numel() for parameter in {p for block in blocks.values() for p in block.parameters()})


def all_modules(model: nn.Module) -> list[nn.Module]:
    """Return `model.modules()` in breadth-first order. Every pass asks, so the loops over the modules run in C."""
    found: dict[Any, None] = {None: None}  # A table may hold None in place of a module.
    level = {model: None}
    while level:
        found.update(level)
        tables = filter(None, map(get_modules, level))
        children = chain.from_iterable(map(methodcaller("values"), tables))
        level = dict.fromkeys(filterfalse(found.__contains__, children))
    return list(found)[1:]


def describe_hooks(modules: Sequence[nn.Module]) -> Hashable:
    """Identify these modules' hooks by their code, because some libraries add another copy of one in every step."""
    tables = list(chain.from_iterable(map(get_module_hooks, modules)))
    return frozenset(
        (index, getattr(hook, "__code__", type(hook)))
        for index in compress(range(len(tables)), tables)
        for hook in tables[index].values()
    )
