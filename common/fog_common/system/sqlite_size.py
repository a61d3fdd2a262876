"""Measures an SQLite file that is kept within a limit."""

from __future__ import annotations

import sqlite3


def used_bytes(database: sqlite3.Connection) -> int:
    """Return the size without the free pages, which deleting leaves in the file."""
    pages, free_pages, page_bytes = (
        int(database.execute(f"PRAGMA {name}").fetchone()[0]) for name in ("page_count", "freelist_count", "page_size")
    )
    return (pages - free_pages) * page_bytes
