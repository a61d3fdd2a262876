"""A package from outside the product that offers a method, as `pip install` would leave it."""

from __future__ import annotations

import os
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from fog_learning.core.registry import METHODS


def install_method(folder: Path, monkeypatch: pytest.MonkeyPatch, name: str, module: Path, attribute: str) -> None:
    """Offer the Method `attribute` of a test module to this process and its children, under the entry point `name`.

    The package's metadata is written into `folder`.
    """
    info = folder / f"{name}_method-1.0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}-method\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text(f"[foglearn.methods]\n{name} = {module.stem}:{attribute}\n")
    tests = Path(__file__).resolve().parents[1]
    import_paths = [str(folder), str(module.resolve().parent), str(tests)]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([*import_paths, *filter(None, [os.environ.get("PYTHONPATH")])]))
    for path in import_paths:
        monkeypatch.syspath_prepend(path)


def allow_method(name: str) -> AbstractContextManager[None]:
    """Let this process load the installed method, as `methods: [name]` in a configuration does."""
    return METHODS.allow_temporarily([name])
