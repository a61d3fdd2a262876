"""No import circles in the product, and no import of a method from outside its folder.

TYPE_CHECKING blocks and imports inside functions count as edges.
"""

from __future__ import annotations

from typing import Final

from fog_learning.methods import METHODS
from support.source import circles, deployment, imported, imports, product

KNOWN: Final[tuple[tuple[str, ...], ...]] = ()
"""Circles that are still to go. The list only shrinks."""
EXPERIMENTS: Final = "fog_sim.experiments"
"""The experiments of a paper are about its method."""


def method_at(module: str) -> str:
    """The method in whose folder the module lies; "" outside."""
    parts = module.split(".")
    return parts[2] if parts[:2] == ["fog_learning", "methods"] and len(parts) > 2 and parts[2] in METHODS else ""


def test_modules_import_each_other_in_one_direction() -> None:
    found = circles({module: {name for name, _ in imports(module)} for module in product()})
    new = [circle for circle in found if tuple(circle) not in KNOWN]
    assert not new, f"import circle between {' and '.join(new[0])}: move what both need into a module of its own, which both import"
    gone = [circle for circle in KNOWN if list(circle) not in found]
    assert not gone, f"the circle {' and '.join(gone[0])} is gone: remove its line from KNOWN in this file"


def test_circles_are_found_whatever_their_length() -> None:
    edges = {"a": {"b"}, "b": {"c"}, "c": {"a", "d"}, "d": set(), "e": {"f", "d"}, "f": {"e"}}
    assert circles(edges) == [["a", "b", "c"], ["e", "f"]]
    assert circles({"a": {"b"}, "b": {"c"}, "c": set()}) == []


def test_edges_for_type_checkers_and_inside_functions_are_seen() -> None:
    edges = {module: {name for name, _ in imports(module)} for module in product()}
    assert "fogctl.fleet.local_fleet" in edges["fogctl.verbs.demo"], "an import inside a function"
    assert sum(len(names) for names in edges.values()) > 500


def test_no_module_outside_a_methods_folder_imports_it() -> None:
    edges = {module: imports(module) for module in product() if not module.startswith(EXPERIMENTS)}
    edges |= {name: set(imported(script.tree)) for name, script in deployment().items()}
    inward = {(module, name) for module, names in edges.items() for name, _ in names if method_at(name)}
    assert inward, "the files of a method import each other"
    assert {(module, name) for module, name in inward if method_at(module) != method_at(name)} == set(), "ask the job's `Method` descriptor"
