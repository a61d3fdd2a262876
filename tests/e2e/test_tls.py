"""A fleet on the files of `fogctl broker init`."""

from __future__ import annotations

from pathlib import Path

from e2e.conftest import SecureFleet
from fogctl.fleet.broker import find_mosquitto
from support.broker import needs


def test_a_fleet_with_tls_finishes_a_job(tmp_path: Path) -> None:
    needs("mosquitto", find_mosquitto())
    with SecureFleet(tmp_path, 2, backend="standin") as fleet, fleet.client(60.0) as client:
        fleet.wait_for_nodes(client, 3)
        fleet.finished(client, fleet.submit(client, train={"rounds": 3}))
        assert client.request("ping")["troubles"] == []
