"""Finds the privacy components of an app for the federated learning framework Flower that need Flower's own server.

foglearn runs the app without that server, so the job's section `privacy` must take their place. A component, or
"part", is a strategy, a workflow or a mod (Flower's middleware around a client).

Each is described by a dict with the fields of `fog_learning.validation.flower_app.PrivacyComponent`: its `name`, the
`key` in the section `privacy` that replaces it, its clipping norm `clip`, and whether it is `used` or only mentioned.
This runs in the child process of the user's code.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

_PRIVACY_CLASS_PATTERNS: Final = {
    "dp": r"DifferentialPrivacy\w+|DPFedAvg\w+",
    "secure_aggregation": r"SecAgg\w*Workflow",
}
_NOISE_FUNCTION_PATTERN: Final = r"add_gaussian_noise\w+"
"""Matches the Flower functions with which a custom strategy can implement central differential privacy."""
_PRIVACY_KEY_BY_MOD: Final = {
    "fixedclipping_mod": "dp",
    "adaptiveclipping_mod": "dp",
    "secagg_mod": "secure_aggregation",
    "secaggplus_mod": "secure_aggregation",
}


def is_defined_by_flower(code: Any) -> bool:
    """Whether Flower itself defines this class or function."""
    return str(getattr(code, "__module__", "")).startswith("flwr.")


def _privacy_key_of(name: str) -> str | None:
    return next((key for key, pattern in _PRIVACY_CLASS_PATTERNS.items() if re.fullmatch(pattern, name)), None)


def describe_privacy_part(server_object: object) -> dict[str, Any] | None:
    """Describe a strategy or workflow if it is one of Flower's privacy components, or derives from one.

    If it has no clipping norm, `clip` is 1.0, the default of PrivacyComponent.
    """
    object_type = type(server_object)
    for base in filter(is_defined_by_flower, object_type.__mro__):
        if key := _privacy_key_of(base.__name__):
            clip = getattr(server_object, "clipping_norm", None) or getattr(server_object, "clip_norm", None) or 1.0
            return {
                "name": object_type.__name__ if base is object_type else f"{object_type.__name__} (a {base.__name__})",
                "key": key,
                "clip": float(clip),
            }
    return None


class _SkippedMod:
    """A pass-through that replaces a mod whose work is done by the job's section `privacy`."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __call__(self, message: Any, context: Any, call_next: Any) -> Any:
        return call_next(message, context)


def skip_private_mods(app: Any, keep_clipping: bool) -> list[dict[str, Any]]:
    """Disable the mods of a ClientApp that need Flower's server, and describe them.

    With `keep_clipping`, the clipping mods stay, because the job's config supplies their norm. Flower chains an app's
    mods in closures (`make_ffn`), each of which holds a mod (`_mod`) and the rest of the chain (`_ffn`).
    """
    names = []
    for chain in (app._call, *app._registered_funcs.values()):
        link = chain
        while is_defined_by_flower(link) and "_mod" in link.__code__.co_freevars:
            cells = dict(zip(link.__code__.co_freevars, link.__closure__, strict=True))
            mod = cells["_mod"].cell_contents
            key = _PRIVACY_KEY_BY_MOD.get(getattr(mod, "__name__", "")) if is_defined_by_flower(mod) else None
            if key and not (key == "dp" and keep_clipping):
                mod = cells["_mod"].cell_contents = _SkippedMod(mod.__name__)
            if isinstance(mod, _SkippedMod):
                names.append(mod.name)
            link = cells["_ffn"].cell_contents
    return [{"name": name, "key": _PRIVACY_KEY_BY_MOD[name]} for name in dict.fromkeys(names)]


def find_privacy_parts_in_source(files: Iterable[Path], folder: Path, used: bool) -> list[dict[str, Any]]:
    """Describe the privacy components that are named in these files, or in the project modules that they import.

    The source does not show whether a class is really used, so each is marked with `used`. Pass True if the app's
    strategy could not be inspected.
    """
    names = sorted({name for tree in _parse_with_imports(files, folder) for name in _identifiers(tree)})
    classes = [{"name": name, "key": key, "used": used} for name in names if (key := _privacy_key_of(name))]
    noise_functions = [
        {"name": name, "key": "dp", "used": False} for name in names if re.fullmatch(_NOISE_FUNCTION_PATTERN, name)
    ]
    return classes + noise_functions


def module_files(module: str, folder: Path) -> list[Path]:
    """Return the files in the folder that an import of this module runs."""
    parts = [part for part in module.split(".") if part]
    paths = [folder.joinpath(*parts[:length]) for length in range(len(parts) + 1)]
    return [
        file
        for path in paths
        for file in (path / "__init__.py", Path(f"{path}.py"))
        if file.is_relative_to(folder) and file.is_file()
    ]


def _identifiers(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Name):
            yield node.id
        elif isinstance(node, ast.Attribute):
            yield node.attr
        elif isinstance(node, ast.alias):
            yield node.name


def _parse_with_imports(files: Iterable[Path], folder: Path) -> Iterator[ast.AST]:
    pending, seen = list(files), set()
    while pending:
        if (file := pending.pop()) in seen:
            continue
        seen.add(file)
        try:
            tree = ast.parse(file.read_bytes())
        except (SyntaxError, ValueError):  # such a file cannot run under Flower either
            continue
        yield tree
        for node in ast.walk(tree):
            if isinstance(node, ast.Import):
                for alias in node.names:
                    pending += module_files(alias.name, folder)
            elif isinstance(node, ast.ImportFrom):
                package = file.relative_to(folder).parts[: -node.level] if node.level else ()
                for alias in node.names:
                    pending += module_files(".".join((*package, node.module or "", alias.name)), folder)
