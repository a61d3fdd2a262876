"""A Python environment that has only one of foglearn's extras, made of links into the one that runs the tests."""

from __future__ import annotations

import sysconfig
import venv
from importlib.metadata import distribution
from pathlib import Path

from packaging.requirements import Requirement


def serve_only_python(folder: Path, only_extra: str = "serve") -> Path:
    """Create the environment in `folder`, and return its interpreter."""
    venv.create(folder, symlinks=True)
    source = Path(sysconfig.get_path("purelib"))
    target = Path(sysconfig.get_path("purelib", vars={"base": folder}))
    pending, seen = [("foglearn", ""), ("foglearn", only_extra)], set()
    while pending:
        name, extra = item = pending.pop()
        if item in seen:
            continue
        seen.add(item)
        package = distribution(name)
        for entry in {file.parts[0] for file in package.files} - {"..", "__pycache__"}:
            if not (target / entry).exists():
                (target / entry).symlink_to(source / entry)
        for requirement in map(Requirement, package.requires or ()):
            if requirement.marker is None or requirement.marker.evaluate({"extra": extra}):
                pending += [(requirement.name, other) for other in ("", *requirement.extras)]
    python = folder / "bin" / "python"
    for script in distribution("foglearn").entry_points.select(group="console_scripts"):
        file = python.with_name(script.name)
        file.write_text(f"#!{python}\nfrom {script.module} import {script.attr}\nraise SystemExit({script.attr}())\n")
        file.chmod(0o755)
    return python
