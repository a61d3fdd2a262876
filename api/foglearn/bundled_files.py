"""Finds the examples, dashboards, alert rules and docs that come with the package.

`write_examples` copies all but the docs into a folder, for users who have installed foglearn without its repository.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final, Literal

from fog_common.errors import explain_os_error

BUNDLED_PATHS: Final = (
    "examples",
    "deploy/grafana/dashboards",
    "deploy/grafana/provisioning",
    "deploy/prometheus/alerts.yml",
    "deploy/prometheus/prometheus.yml",
    "deploy/prometheus/recording.yml",
)
"""The bundled paths, relative to the repository. pyproject.toml puts them into the wheel, under foglearn/share."""
Outcome = Literal["written", "unchanged", "kept"]


def _bundle_root() -> Path:
    package = Path(__file__).resolve().parent
    # An editable install has no share folder, and reads the checkout instead.
    return package / "share" if (package / "share").is_dir() else package.parents[1]


def examples_folder() -> Path:
    """Return the folder of the bundled examples. Callers must not write to it."""
    return _bundle_root() / "examples"


def docs_folder() -> Path:
    """Return the folder of the manual's Markdown pages."""
    return _bundle_root() / "docs"


def bundled_files() -> dict[Path, Path]:
    """Return the installed location of every bundled file, keyed by its path in the repository."""
    root = _bundle_root()
    installed_files = (
        file
        for bundled_path in BUNDLED_PATHS
        for file in (root / bundled_path, *sorted((root / bundled_path).rglob("*")))
        if file.is_file()
    )
    files = {file.relative_to(root): file for file in installed_files}
    return {
        path: file
        for path, file in files.items()
        if not any(name.startswith((".", "__pycache__")) for name in path.parts)
    }


def write_examples(folder: str | os.PathLike[str] = ".", *, force: bool = False) -> dict[Path, Outcome]:
    """Write the examples, the Grafana dashboards and the Prometheus rules, under the paths that the docs use.

    Args:
        folder: Gets `examples/` and `deploy/`. It is made if it is missing.
        force: Also replace files that differ from the bundled ones.

    Returns:
        What happened to each file: "written", "unchanged", or "kept" if it differs and was left alone.

    Raises:
        ConfigError: A file cannot be written.
    """
    outcomes: dict[Path, Outcome] = {}
    for path, source in bundled_files().items():
        target = Path(folder).expanduser() / path
        content = source.read_bytes()
        with explain_os_error(f"cannot write {target}", "name another folder"):
            if target.is_file() and target.stat().st_size == len(content) and target.read_bytes() == content:
                outcomes[target] = "unchanged"
            elif os.path.lexists(target) and not force:
                outcomes[target] = "kept"
            else:
                _write_atomically(target, content)
                outcomes[target] = "written"
    return outcomes


def _write_atomically(target: Path, content: bytes) -> None:
    """Write a file completely or not at all. A symbolic link at the target is replaced, not followed."""
    target.parent.mkdir(parents=True, exist_ok=True)
    temp_path = target.with_name(f".{target.name}.{os.getpid()}")
    try:
        temp_path.write_bytes(content)
        temp_path.replace(target)
    finally:
        temp_path.unlink(missing_ok=True)
