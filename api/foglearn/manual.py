"""Finds the Markdown pages of the manual that comes with the package, for the command `fogctl docs`."""

from __future__ import annotations

from pathlib import Path, PurePosixPath
from typing import Final

from foglearn.bundled_files import docs_folder

SECTIONS: Final = (".", "tutorials", "how-to", "methods", "reference", "results", "design")
MERGED_PAGES: Final = {
    "design/sizing": "how-to/cluster",
    "how-to/auto-topology": "methods/fog",
    "how-to/box-labels": "how-to/train-a-detector",
    "how-to/columns": "how-to/tables",
    "how-to/export-a-learner": "how-to/learners",
    "how-to/model-page": "how-to/web-page",
    "how-to/mqtt-requests": "how-to/serve",
    "how-to/own-metrics": "how-to/learners",
    "how-to/replace-ca": "how-to/tls",
    "how-to/sweep": "how-to/simulate",
    "methods/early-exit": "methods/split-inference",
    "environments": "methods/multi-agent",
    "methods/multi-task": "methods/personalised",
    "results/cluster": "results/scale",
    "results/detectors": "results/accuracy",
    "results/first-week": "results/accuracy",
    "results/multi-agent-learning": "results/survey",
    "results/overhead": "results/performance",
    "results/photo-costs": "results/accuracy",
    "results/placement-accuracy": "results/split-inference-costs",
    "results/sums": "results/accuracy",
    "results/time-series": "results/accuracy",
    "results/wireless-links": "results/survey",
}
"""The page that now holds the text of a former page. The messages of older nodes still name the former ones."""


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
    targets = {page: page for page in pages()} | MERGED_PAGES
    for suffix in (requested, f"{requested}/index"):
        if found := next((page for page in targets if f"/{page}".endswith(f"/{suffix}")), None):
            return targets[found]
    return None
