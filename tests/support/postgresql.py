"""A fixture that starts a private PostgreSQL server for a test. It needs only Debian's package `postgresql`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from bench.cluster import engines

from support.broker import require_program


@pytest.fixture
def postgresql_url() -> Iterator[str]:
    """Yield the URL of an empty database, whose server listens on a free loopback port until the test ends."""
    require_program("postgresql", engines.find_postgres())
    with engines.scratch_folder() as folder:
        server, url = engines.postgresql(folder / "postgresql")
        with engines.running(server):
            yield url
