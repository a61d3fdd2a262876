"""The version of foglearn, and those of installed packages."""

from __future__ import annotations

VERSION = "0.2.0"
"""The build reads it here, so that a source tree and an installation say the same."""


def version(package: str = "foglearn") -> str:
    """'' if the package is not installed."""
    if package == "foglearn":
        return VERSION
    from importlib import metadata

    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return ""
