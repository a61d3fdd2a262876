from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.coordinator_host import CoordinatorHost


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[CoordinatorHost]:
    made = CoordinatorHost(tmp_path, monkeypatch)
    yield made
    made.stop()
