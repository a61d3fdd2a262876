"""Installs a training method as a third-party plug-in, for tests. It leaves the metadata that `pip install` would."""

from __future__ import annotations

import os
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from fog_learning.core.registry import METHODS


def install_method(folder: Path, monkeypatch: pytest.MonkeyPatch, name: str, module: Path, attribute: str) -> None:
    """Register `attribute` of the file `module` as the method `name`, for this process and its children.

    The package's metadata, with the entry point, is written into `folder`.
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
    """Allow this process to load the installed method, as `methods: [name]` in a configuration file does."""
    return METHODS.allow_temporarily([name])
