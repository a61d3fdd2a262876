"""Finds the Markdown pages of the manual that comes with the package, for the command `fogctl docs`."""

from __future__ import annotations

from pathlib import Path, PurePosixPath
from typing import Final

from foglearn.bundled_files import docs_folder

SECTIONS: Final = (".", "tutorials", "how-to", "methods", "reference", "results", "design")


def pages() -> dict[str, Path]:
    """Return the file of each page by its name, such as `how-to/tls`, in the order of the sections."""
    folder = docs_folder()
    return {
        file.relative_to(folder).with_suffix("").as_posix(): file
        for section in SECTIONS
        for file in sorted((folder / section).glob("*.md"))
    }


def page_title(file: Path) -> str:
    return file.read_text(encoding="utf-8").partition("\n")[0].lstrip("# ").replace("`", "")


def find_page(name: str) -> str | None:
    """Return the full name of a page, or None if there is no such page.

    Args:
        name: `tls`, `how-to/tls`, or a link to the page, such as `../how-to/tls.md#revoke`. If two sections have the
            name, the first one is meant.
    """
    path = PurePosixPath(name.lower().partition("#")[0].removesuffix(".md"))
    parts = [part for part in path.parts if part not in ("..", "docs")]
    requested = "/".join(parts)
    names = pages()
    for suffix in (requested, f"{requested}/index"):
        if found := next((page for page in names if f"/{page}".endswith(f"/{suffix}")), None):
            return found
    return None
