"""The version of foglearn, and those of installed packages.

The build runs this file to name the wheel, so it imports only the standard library.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

_DECLARED_VERSION: Final = "0.5.0.dev0"
"""The version of a release, or that of the next one with `.devN`."""


def version(package: str = "foglearn") -> str:
    """Return the version of an installed package, or '' if it is not installed."""
    if package == "foglearn":
        return VERSION
    from importlib import metadata

    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return ""


def version_at(packages_dir: Path, declared_version: str = _DECLARED_VERSION) -> str:
    """Return the version of the foglearn in a folder.

    Between releases the version ends with the commit, as in `0.3.0.dev0+g1a2b3c4d`.

    Args:
        packages_dir: The folder that holds `fog_common`, which is `site-packages`, or `common` in a checkout.
        declared_version: The version that the source names.
    """
    if ".dev" not in declared_version:
        return declared_version
    if dist_info := next(packages_dir.glob(f"foglearn-{declared_version}+*.dist-info"), None):
        return dist_info.stem.removeprefix("foglearn-")
    commit = _checked_out_commit(packages_dir.parent) if packages_dir.name == "common" else None
    return f"{declared_version}+g{commit[:8]}" if commit else declared_version


def _checked_out_commit(checkout: Path) -> str | None:
    """Read the commit from git's files, since a service may have no git, or may not own the checkout."""
    git = checkout / ".git"
    if link := _read_or_empty(git):  # in a worktree or a submodule, `.git` is a file that names the folder
        git = checkout / link.removeprefix("gitdir: ")
    head = _read_or_empty(git / "HEAD")
    if head.startswith("ref: "):
        branch = head.removeprefix("ref: ")
        # A worktree's `commondir` file points to the main repository, which holds the branches. Elsewhere it is absent.
        common_dir = git / _read_or_empty(git / "commondir")
        packed_commits = [
            line.split()[0]
            for line in _read_or_empty(common_dir / "packed-refs").splitlines()
            if line.endswith(f" {branch}")
        ]
        head = _read_or_empty(common_dir / branch) or "".join(packed_commits)
    return head if re.fullmatch(r"[0-9a-f]{40,64}", head) else None


def _read_or_empty(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""


VERSION: Final = version_at(Path(__file__).resolve().parents[2])
"""The version of this program. One commit has the same version in a checkout, a wheel and a Debian package."""
