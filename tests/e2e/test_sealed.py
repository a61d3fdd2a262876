"""A fleet whose members have certificates."""

from __future__ import annotations

from pathlib import Path

from e2e.conftest import Fleet
from fogctl.fleet.broker import find_mosquitto
from support.broker import needs


def test_a_sealed_fleet_finishes_a_job(tmp_path: Path) -> None:
    needs("mosquitto", find_mosquitto())
    with Fleet(tmp_path, 2, broker="mosquitto", backend="standin", sealed=True) as fleet, fleet.client() as client:
        fleet.wait_for_nodes(client, 3)
        fleet.finished(client, fleet.submit(client, train={"rounds": 3}))
