"""A private PostgreSQL server for a test. Debian's package `postgresql` is enough."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from bench.cluster import engines

from support.broker import require_program


@pytest.fixture
def postgresql_url() -> Iterator[str]:
    """The URL of an empty database, on a server that listens on a free port of loopback and ends with the test."""
    require_program("postgresql", engines.find_postgres())
    with engines.scratch_folder() as folder:
        server, url = engines.postgresql(folder / "postgresql")
        with engines.running(server):
            yield url
