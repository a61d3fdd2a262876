"""The public imports: what the docs, the examples and the test of a plug-in import or name, as lines of the record.

fog_sim.links.Fleet                   can be imported
fog_learning.load(path, node=, *, x=) can be called so; `=`: may be left out, after `*`: by keyword only
python -m fog_lab.campaigns.chaos      can be run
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
_FROM: Final = re.compile(rf"\bfrom ({_DOTTED}) import (\([^)]*\)|[\w, ]+)")
_NAMED: Final = re.compile(rf"(?<![\w/.-]){_DOTTED}")
_RUN: Final = re.compile(rf"-m,? ({_DOTTED})")
_REFERENCED: Final = re.compile(r"^::: (\S+)$", re.MULTILINE)
_NOT_PROMISED: Final = ("compatibility.md", "write-a-method.md")
"""Pages that also name deprecated or internal modules, and say so."""
_BY_POSITION: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


def imports(root: Path = ROOT) -> Iterator[str]:
    """The lines for a source tree, which must be the one that is imported."""
    pages = [page for page in (root / "docs").rglob("*.md") if page.parent.name != "adr" and page.name not in _NOT_PROMISED]
    examples = [file for file in (root / "examples").rglob("*") if file.suffix in (".py", ".yaml", ".md")]
    with warnings.catch_warnings(action="ignore"):
        for file in (root / "README.md", *pages, *examples, *(root / "tests").rglob("test_new_method.py")):
            yield from list(_lines(file.read_text(encoding="utf-8")))
        for name in _REFERENCED.findall("".join(page.read_text(encoding="utf-8") for page in pages)):  # the site shows all of their methods
            if inspect.isclass(found := resolved(name)):
                methods = {member: each for member, each in vars(found).items() if inspect.isfunction(each) and member[0] != "_"}
                yield from [line for member, method in methods.items() for line in call(f"{name}.{member}", method)]
    yield from (target.replace(":", ".") for target in tomllib.loads((root / "pyproject.toml").read_text())["project"]["scripts"].values())


def _lines(text: str) -> Iterator[str]:
    imported = {f"{module}.{name.split()[0]}" for module, names in _FROM.findall(text) for name in names.strip("()").split(",") if name.strip()}
    for name in imported | set(_NAMED.findall(text)):
        try:
            found = resolved(name)
        except (ImportError, AttributeError):  # such as the file fogctl.yaml
            continue
        yield name
        if inspect.isfunction(found):
            yield from call(name, found)
        elif inspect.isclass(found):
            made = name in imported or f"{found.__name__}(" in text
            yield from call(name, found) if made else ()
            receiver = "" if made else rf"\b{found.__name__}"  # a class that users only get is public by the methods that its reference names
            for member in set(re.findall(rf"{receiver}\.([a-z]\w*)\(", text)):
                if inspect.isfunction(method := getattr(found, member, None)):
                    yield from call(f"{name}.{member}", method)
    yield from (line for module in _RUN.findall(text) if not broken(line := f"python -m {module}"))


def resolved(name: str) -> Any:
    """The object of a dotted name. ImportError or AttributeError if there is none."""
    parent, _, last = name.rpartition(".")
    if not parent:
        return import_module(name)
    found = resolved(parent)
    return import_module(name) if hasattr(found, "__path__") and not hasattr(found, last) else getattr(found, last)


def call(name: str, function: Any) -> list[str]:
    """The line of a function or class with its parameters; none if it has no signature."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:
        return []
    words = [(each, each.name + "=" * (each.default is not each.empty)) for each in parameters if each.name[0] != "_"]
    first, keywords = [word for each, word in words if each.kind in _BY_POSITION], [word for each, word in words if each.kind == each.KEYWORD_ONLY]
    return [f"{name}({', '.join([*first, *['*'] * bool(keywords), *keywords])})"]


def broken(line: str) -> str:
    """Why a program that relies on the line fails today; '' if it works."""
    name, called, parameters = line.removeprefix("python -m ").removesuffix(")").partition("(")
    try:
        with warnings.catch_warnings(action="ignore"):
            if line.startswith("python -m "):
                return _not_runnable(name)
            found = resolved(name)
        return _misfit(inspect.signature(found), parameters) if called else ""
    except (ImportError, AttributeError, TypeError) as error:
        return str(error)


def _not_runnable(module: str) -> str:
    spec = find_spec(module)
    if spec is not None and spec.submodule_search_locations is not None:
        return "" if find_spec(f"{module}.__main__") else "the package has no __main__"
    return "" if spec is not None and "__main__" in Path(str(spec.origin)).read_text(encoding="utf-8") else "no such program"


def _misfit(signature: inspect.Signature, parameters: str) -> str:
    """TypeError if a call with all of these parameters, or with only the required ones, does not bind."""
    words = parameters.split(", ") if parameters else []
    first = [word.removesuffix("=") for word in words[: words.index("*") if "*" in words else None]]
    today = [each.name for each in signature.parameters.values() if each.kind in _BY_POSITION and each.name[0] != "_"]
    signature.bind(**{word.removesuffix("="): None for word in words if word != "*"})
    signature.bind(**{word: None for word in words if word != "*" and not word.endswith("=")})
    return "" if today[: len(first)] == first else f"its positional parameters are now {', '.join(today) or 'none'}"
