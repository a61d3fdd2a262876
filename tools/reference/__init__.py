"""Generates the reference pages from the code.

`python -m tools.reference` writes them. Each page has its own module, and keys.py builds the tables of keys.
"""

from __future__ import annotations

from typing import Final

from tools.reference import cli, configuration, features, job_file, metrics

GENERATED_NOTE: Final = "This page is generated from the code by `make docs`."


def pages() -> dict[str, str]:
    """Return the text of each page by its file name in docs/reference."""
    blocks_by_page = {
        "job-file.md": job_file.page(),
        "configuration.md": configuration.page(),
        "cli.md": cli.page(),
        "features.md": features.page(),
        "metrics.md": metrics.page(),
    }
    return {
        name: "\n\n".join([*filter(None, blocks), GENERATED_NOTE]) + "\n" for name, blocks in blocks_by_page.items()
    }
