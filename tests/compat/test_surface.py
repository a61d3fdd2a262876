"""What the docs offer exists, and a change of it shows in a diff (docs/reference/compatibility.md).

surface.txt has the Python names and the routes of `fogctl ui`. The generated pages of docs/reference have the commands,
options, keys and metrics, and tests/golden/screens has the keys of `--json`.
"""

from __future__ import annotations

import inspect
import os
import pkgutil
import re
from collections.abc import Iterator
from importlib import import_module
from typing import Any, Final

import pytest

from fogctl.web.operations import API_PREFIX, OPERATIONS
from support.paths import ROOT, TESTS

pytestmark = pytest.mark.thorough

SNAPSHOT: Final = TESTS / "compat" / "surface.txt"
PUBLIC_MODULES: Final = ("foglearn", "foglearn.methods", "foglearn.environments")
DOTTED: Final = r"(?:fog_(?:common|learning|agent|coordinator|sim|lab)|fogctl|foglearn)(?:\.[A-Za-z]\w*)*"
NOT_PYTHON: Final = {"fogctl.yaml", "foglearn.image", "foglearn.sound", "foglearn.strategies"}
"""A file, two keys in the metadata of ONNX files, and a group of entry points."""


def names_in(text: str) -> set[str]:
    """Return the names of this project that a text imports, or writes with dots."""
    imports = re.findall(rf"\bfrom ({DOTTED}) import (\([^)]*\)|[\w, ]+)", text)
    imported = {
        f"{module}.{name.split()[0]}"
        for module, names in imports
        for name in names.strip("()").split(",")
        if name.strip()
    }
    return (imported | set(re.findall(rf"(?<![\w/.-]){DOTTED}", text))) - NOT_PYTHON


def shown_names() -> set[str]:
    pages = [page for page in (ROOT / "docs").rglob("*.md") if "design" not in page.relative_to(ROOT).parts]
    examples = [file for file in (ROOT / "examples").rglob("*") if file.suffix in (".py", ".yaml", ".md")]
    return names_in("\n".join(file.read_text(encoding="utf-8") for file in (ROOT / "README.md", *pages, *examples)))


def exists(name: str) -> bool:
    try:
        pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        return False
    return True


def parameters_of(target: Any) -> str:
    """Write the parameters as in `(path, node=, *, level=)`, where `=` marks an optional one."""
    try:
        parameters = inspect.signature(target).parameters.values()
    except ValueError:  # such as an exception
        return ""
    bare = [
        each.replace(annotation=each.empty, default=each.empty if each.default is each.empty else ...)
        for each in parameters
        if not each.name.startswith("_") and each.name != "self"
    ]
    return str(inspect.Signature(bare)).replace("Ellipsis", "")


def lines_of(name: str) -> Iterator[str]:
    target = pkgutil.resolve_name(name)
    yield name + (parameters_of(target) if inspect.isfunction(target) or inspect.isclass(target) else "")
    if inspect.isclass(target) and name.rpartition(".")[0] in PUBLIC_MODULES:
        for member, value in vars(target).items():
            if not member.startswith("_") and inspect.isfunction(value):
                yield f"{name}.{member}{parameters_of(value)}"


def test_every_name_in_the_docs_and_examples_exists() -> None:
    assert sorted(name for name in shown_names() if not exists(name)) == []


def test_a_name_that_is_gone_is_found() -> None:
    text = "from foglearn.methods import (\n    Send,\n    Save as S,\n)\n`fog_sim.gone` in fogctl.yaml"
    assert {name for name in names_in(text) if not exists(name)} == {"foglearn.methods.Save", "fog_sim.gone"}


def test_the_surface_matches_its_snapshot() -> None:
    exported = {f"{module}.{name}" for module in PUBLIC_MODULES for name in import_module(module).__all__}
    lines = {line for name in exported | shown_names() for line in lines_of(name)}
    lines |= {f"{' '.join(operation.methods)} {API_PREFIX}{name}" for name, operation in OPERATIONS.items()}
    text = "".join(f"{line}\n" for line in sorted(lines))
    if os.environ.get("RECORD_SURFACE"):
        SNAPSHOT.write_text(text, encoding="utf-8")
    assert text == SNAPSHOT.read_text(encoding="utf-8"), (
        "if the change is meant, run this test with RECORD_SURFACE=1; what is gone needs a step in CHANGELOG.md"
    )
