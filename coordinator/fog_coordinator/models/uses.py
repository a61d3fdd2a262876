"""The versions and files that jobs need, and that therefore stay. Pure."""

from __future__ import annotations

from fog_common.wire.api.models import ModelUse
from fog_coordinator.state.book import Book


def uses(book: Book) -> dict[str, list[ModelUse]]:
    """`NAME:N` -> its uses by jobs that have not ended."""
    return {}
