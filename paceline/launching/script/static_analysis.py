"""Inspect a script's syntax tree, so that the launcher need not run it."""

import ast
import symtable
import sys
import sysconfig
from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

PRELOADED = {"__future__", "numpy", "paceline", "torch", *sys.stdlib_module_names}
"""Packages that the fork server has already imported, or that import quickly."""


def takes_one_argument(path: str, name: str) -> bool:
    """Return True only if `name` is certainly a plain top-level function that accepts one argument."""
    tree = _parse(path)
    found = [statement for statement in tree.body if isinstance(statement, ast.FunctionDef) and statement.name == name]
    if len(found) != 1 or found[0].decorator_list or any(_binds(node, name) for node in ast.walk(tree)):
        return False
    rules = found[0].args
    places = len(rules.posonlyargs) + len(rules.args)
    takes_one = (places > 0 or rules.vararg is not None) and places - len(rules.defaults) <= 1
    return takes_one and None not in rules.kw_defaults


def _binds(node: ast.AST, name: str) -> bool:
    """Whether `node` assigns, deletes or imports `name`, or may do so."""
    if isinstance(node, ast.alias):
        return (node.asname or node.name) in (name, "*")
    return isinstance(node, ast.Name) and node.id == name and not isinstance(node.ctx, ast.Load)


def leading_imports(path: str, search: Sequence[str], preloaded: Set[str] = PRELOADED) -> list[str]:
    """Return the library imports at the top of a script, unless all are `preloaded`. The list ends at the first user
    module or other statement, which could affect later imports."""
    statements = []
    roots: set[str] = set()
    for position, statement in enumerate(_parse(path).body):
        if position == 0 and isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant):
            continue
        if isinstance(statement, ast.Import):
            names = {alias.name.partition(".")[0] for alias in statement.names}
        elif isinstance(statement, ast.ImportFrom) and not statement.level:
            names = {str(statement.module).partition(".")[0]}
        else:
            break
        if not all(_is_installed(name, search) for name in names):
            break
        roots |= names
        statements.append(ast.unparse(statement))
    return statements if roots - preloaded else []


@dataclass(frozen=True)
class GlobalNames:
    """A script's globals, by use. Main-only code is the `__main__` block and the functions that it calls."""

    loaded: set[str]
    """Bound when a worker loads the script."""
    read: set[str]
    """Read by the script's functions."""
    touched: set[str]
    """Mentioned in main-only code."""
    settings: set[tuple[str, str]]
    """Attributes assigned in main-only code, such as ("config", "lr") for `config.lr = 0.1`."""

    @classmethod
    def of(cls, path: str) -> GlobalNames:
        tree = _parse(path)
        read = set(_globals_read(symtable.symtable(ast.unparse(tree), path, "exec")))
        nodes = _main_only_nodes(tree)
        touched = {node.id for node in nodes if isinstance(node, ast.Name)}
        stores = [node for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)]
        settings = {(ast.unparse(node.value), node.attr) for node in stores}
        table = symtable.symtable(ast.unparse(_StripMainGuard().visit(tree)), path, "exec")
        loaded = {symbol.get_name() for symbol in table.get_symbols() if symbol.is_local()}
        return cls(loaded, read, touched, settings)


def _is_guard(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and "__name__" in ast.unparse(node.test)


def _main_only_nodes(tree: ast.Module) -> list[ast.AST]:
    defined = {node.name: node for node in tree.body if isinstance(node, ast.FunctionDef | ast.ClassDef)}
    roots: list[ast.AST] = [inner for node in tree.body if _is_guard(node) for inner in node.body]  # type: ignore[attr-defined]
    found: list[ast.AST] = []
    while roots:
        nodes = list(ast.walk(roots.pop()))
        found += nodes
        called = [node.func for node in nodes if isinstance(node, ast.Call)]
        roots += [defined.pop(node.id) for node in called if isinstance(node, ast.Name) and node.id in defined]
    return found


class _StripMainGuard(ast.NodeTransformer):
    """Removes the body of `if __name__ == "__main__":`."""

    def visit_If(self, node: ast.If) -> Any:
        if _is_guard(node):
            node = ast.If(ast.Constant(True), node.orelse or [ast.Pass()], [])
        return self.generic_visit(node)


def _globals_read(table: symtable.SymbolTable) -> Iterator[str]:
    for inner in table.get_children():
        names = (symbol.get_name() for symbol in inner.get_symbols() if symbol.is_global())
        yield from (name for name in names if not name.startswith("__"))
        yield from _globals_read(inner)


def _parse(path: str) -> ast.Module:
    try:
        return ast.parse(Path(path).read_bytes())
    except OSError, SyntaxError, ValueError:
        return ast.Module([], [])  # Loading the script will report the error.


def _is_installed(name: str, search: Sequence[str]) -> bool:
    """Whether `import name` finds a library, not a module of the user's."""
    if name == "paceline":
        return True
    found = PathFinder.find_spec(name, list(search))
    if found is None or found.origin is None:
        return name in sys.stdlib_module_names
    folders = [sysconfig.get_paths()[key] for key in ("stdlib", "platstdlib", "purelib", "platlib")]
    return any(Path(found.origin).is_relative_to(folder) for folder in folders)
