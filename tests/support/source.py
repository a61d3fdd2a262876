"""Parses the product's source files, for tests of the code's structure, such as its layers and import cycles."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
PACKAGES: Final = {
    "common": "fog_common",
    "learning": "fog_learning",
    "agent": "fog_agent",
    "coordinator": "fog_coordinator",
    "sim": "fog_sim",
    "api": "foglearn",
    "lab": "fog_lab",
    "fogctl": "fogctl",
}
"""Maps each top-level folder of the repository to the package in it."""


@dataclass(frozen=True)
class Module:
    """A source file, with its dotted name and its path relative to the repository."""

    name: str
    path: str
    text: str

    @cached_property
    def tree(self) -> ast.Module:
        return ast.parse(self.text)


@cache
def product_modules() -> dict[str, Module]:
    """Return all modules of PACKAGES by dotted name."""
    modules = {}
    for folder, package in PACKAGES.items():
        for file in sorted((ROOT / folder / package).rglob("*.py")):
            relative_path = file.relative_to(ROOT / folder).with_suffix("")
            name = ".".join(relative_path.parts[:-1] if relative_path.name == "__init__" else relative_path.parts)
            text = file.read_text(encoding="utf-8")
            modules[name] = Module(name, str(file.relative_to(ROOT)), text)
    return modules


@cache
def deploy_modules() -> dict[str, Module]:
    """Return the Python scripts in the folder deploy/ by dotted name."""
    paths = sorted((ROOT / "deploy").rglob("*.py"))
    texts = {str(path.relative_to(ROOT)): path.read_text(encoding="utf-8") for path in paths}
    modules = {}
    for path, text in texts.items():
        name = path.removesuffix(".py").replace("/", ".")
        modules[name] = Module(name, path, text)
    return modules


@cache
def imports(name: str) -> set[tuple[str, int]]:
    """Return (imported module, line number) for each import of a product module in the module `name`.

    Imports inside functions and TYPE_CHECKING blocks count too.
    """
    return set(imports_in(product_modules()[name].tree))


def imports_in(tree: ast.Module) -> Iterator[tuple[str, int]]:
    """Yield the same pairs as `imports` for any syntax tree."""
    names = product_modules()
    for node in statements(tree):
        if isinstance(node, ast.Import):
            yield from ((alias.name, node.lineno) for alias in node.names if alias.name in names)
        elif isinstance(node, ast.ImportFrom) and node.module in names:
            for alias in node.names:
                inner = f"{node.module}.{alias.name}"
                yield (inner if inner in names else str(node.module)), node.lineno


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield every statement below a node. This is faster than `ast.walk`, because it skips expressions."""
    for field in ("body", "orelse", "handlers", "finalbody", "cases"):
        for inner in getattr(node, field, ()):
            yield inner
            yield from statements(inner)


def find_cycles(edges: dict[str, set[str]]) -> list[list[str]]:
    """Return the strongly connected components with more than one node, each sorted (Tarjan 1972)."""
    index: dict[str, int] = {}
    low: dict[str, int] = {}
    stack: list[str] = []
    components: list[list[str]] = []

    def visit(node: str) -> None:
        index[node] = low[node] = len(index)
        stack.append(node)
        for other in sorted(edges.get(node, ())):
            if other not in index:
                visit(other)
                low[node] = min(low[node], low[other])
            elif other in stack:
                low[node] = min(low[node], index[other])
        if low[node] == index[node]:
            component = []
            while not component or component[-1] != node:
                component.append(stack.pop())
            if len(component) > 1:
                components.append(sorted(component))

    for node in sorted(edges):
        if node not in index:
            visit(node)
    return sorted(components)
