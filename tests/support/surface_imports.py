"""Lists foglearn's public Python names, for the test that code which relies on them keeps working.

A name is public if the docs, the examples or the test of a plug-in import or mention it. Each becomes a line in
tests/compat/surface, in one of three forms:

    fog_sim.links.Fleet                    can be imported
    fog_learning.load(path, node=, *, x=)  can be called like this, where `=` marks an optional parameter
    python -m fog_testkit.campaigns.chaos      can be run
"""

from __future__ import annotations

import inspect
import re
import tomllib
import warnings
from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from support.paths import ROOT

_DOTTED: Final = r"(?:fog_(?:common|learning|agent|coordinator|sim)|fogctl|foglearn)(?:\.[A-Za-z]\w*)*"
_FROM_IMPORT: Final = re.compile(rf"\bfrom ({_DOTTED}) import (\([^)]*\)|[\w, ]+)")
_DOTTED_NAME: Final = re.compile(rf"(?<![\w/.-]){_DOTTED}")
_MODULE_RUN: Final = re.compile(rf"-m,? ({_DOTTED})")
_REFERENCED: Final = re.compile(r"^::: (\S+)$", re.MULTILINE)
_NON_PUBLIC_PAGES: Final = ("compatibility.md", "write-a-method.md")
"""Pages that also name deprecated or internal modules, and say so."""
_POSITIONAL_KINDS: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


def imports(root: Path = ROOT) -> Iterator[str]:
    """Yield the lines for the checkout `root`, which must be the one that this process imports from."""
    pages = [
        page
        for page in (root / "docs").rglob("*.md")
        if page.parent.name != "adr" and page.name not in _NON_PUBLIC_PAGES
    ]
    examples = [file for file in (root / "examples").rglob("*") if file.suffix in (".py", ".yaml", ".md")]
    with warnings.catch_warnings(action="ignore"):
        for file in (root / "README.md", *pages, *examples, *(root / "tests").rglob("test_new_method.py")):
            yield from list(_lines(file.read_text(encoding="utf-8")))
        # For a line `::: NAME` in a page, the documentation site shows all public methods of that class.
        for name in _REFERENCED.findall("".join(page.read_text(encoding="utf-8") for page in pages)):
            if inspect.isclass(target := resolve(name)):
                methods = {
                    member: value
                    for member, value in vars(target).items()
                    if inspect.isfunction(value) and member[0] != "_"
                }
                yield from [
                    line for member, method in methods.items() for line in signature_lines(f"{name}.{member}", method)
                ]
    scripts = tomllib.loads((root / "pyproject.toml").read_text())["project"]["scripts"]
    yield from (target.replace(":", ".") for target in scripts.values())


def _lines(text: str) -> Iterator[str]:
    """Yield the lines for the names that one page or source file mentions."""
    imported = {
        f"{module}.{name.split()[0]}"
        for module, names in _FROM_IMPORT.findall(text)
        for name in names.strip("()").split(",")
        if name.strip()
    }
    for name in imported | set(_DOTTED_NAME.findall(text)):
        try:
            target = resolve(name)
        except (ImportError, AttributeError):  # such as the file fogctl.yaml
            continue
        yield name
        if inspect.isfunction(target):
            yield from signature_lines(name, target)
        elif inspect.isclass(target):
            is_constructed = name in imported or f"{target.__name__}(" in text
            if is_constructed:
                yield from signature_lines(name, target)
            # If users never construct the class, only methods that are written as `Class.method(` count.
            receiver = "" if is_constructed else rf"\b{target.__name__}"
            for member in set(re.findall(rf"{receiver}\.([a-z]\w*)\(", text)):
                if inspect.isfunction(method := getattr(target, member, None)):
                    yield from signature_lines(f"{name}.{member}", method)
    for module in _MODULE_RUN.findall(text):
        line = f"python -m {module}"
        if not breakage(line):
            yield line


def resolve(name: str) -> Any:
    """Return the object with this dotted name, or raise ImportError or AttributeError."""
    parent, _, last = name.rpartition(".")
    if not parent:
        return import_module(name)
    target = resolve(parent)
    return import_module(name) if hasattr(target, "__path__") and not hasattr(target, last) else getattr(target, last)


def signature_lines(name: str, function: Any) -> list[str]:
    """Return the line for calling a function or class, as a list that is empty if it has no signature."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:
        return []
    positional = []
    keywords = []
    for parameter in parameters:
        if parameter.name.startswith("_"):
            continue
        entry = parameter.name if parameter.default is parameter.empty else f"{parameter.name}="
        if parameter.kind in _POSITIONAL_KINDS:
            positional.append(entry)
        elif parameter.kind == parameter.KEYWORD_ONLY:
            keywords.append(entry)
    entries = [*positional, "*", *keywords] if keywords else positional
    return [f"{name}({', '.join(entries)})"]


def breakage(line: str) -> str:
    """Return why a program that relies on the line would fail today, or an empty string if it would work."""
    name, called, parameters = line.removeprefix("python -m ").removesuffix(")").partition("(")
    try:
        with warnings.catch_warnings(action="ignore"):
            if line.startswith("python -m "):
                return _run_problem(name)
            target = resolve(name)
        return _signature_problem(inspect.signature(target), parameters) if called else ""
    except (ImportError, AttributeError, TypeError) as error:
        return str(error)


def _run_problem(module: str) -> str:
    spec = find_spec(module)
    if spec is not None and spec.submodule_search_locations is not None:
        return "" if find_spec(f"{module}.__main__") else "the package has no __main__"
    if spec is not None and "__main__" in Path(str(spec.origin)).read_text(encoding="utf-8"):
        return ""
    return "no such program"


def _signature_problem(signature: inspect.Signature, parameters: str) -> str:
    """Say how the recorded positional parameters have changed, or return an empty string if they have not.

    Raise TypeError if a call with all recorded parameters, or with only the required ones, no longer fits.
    """
    entries = parameters.split(", ") if parameters else []
    positional_count = entries.index("*") if "*" in entries else len(entries)
    positional = [entry.removesuffix("=") for entry in entries[:positional_count]]
    current = [
        parameter.name
        for parameter in signature.parameters.values()
        if parameter.kind in _POSITIONAL_KINDS and parameter.name[0] != "_"
    ]
    signature.bind(**{entry.removesuffix("="): None for entry in entries if entry != "*"})
    signature.bind(**{entry: None for entry in entries if entry != "*" and not entry.endswith("=")})
    if current[: len(positional)] == positional:
        return ""
    return f"its positional parameters are now {', '.join(current) or 'none'}"
