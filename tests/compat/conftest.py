"""Fixtures of the tests of recorded state."""

import pytest

from compat.reference import Reference


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    with Reference(tmp_path_factory.mktemp("release")) as running:
        yield running
