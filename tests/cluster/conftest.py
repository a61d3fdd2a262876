"""Tests on real RabbitMQ, PostgreSQL and SeaweedFS: make test-cluster."""

import pytest

from fog_testkit.fleets.engines import PREFIX


@pytest.fixture(scope="package", autouse=True)
def _installed():
    if not (PREFIX / "bin").is_dir():
        pytest.skip("make test-cluster installs the servers")
