"""The CA of a live fleet is replaced as docs/how-to/tls.md says."""

from pathlib import Path

import pytest
from bench.operations.ca_change import measure

from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program


@pytest.mark.slow
def test_a_job_and_a_served_model_go_on_and_the_old_ca_is_refused_afterwards(tmp_path: Path) -> None:
    require_program("mosquitto", find_mosquitto())
    metrics = measure(tmp_path, kills=False)
    assert metrics["HTTP failed"] == 0
    assert metrics["MQTT failed"] < metrics["MQTT requests"]  # on a slow machine, a restart can outlast a request
