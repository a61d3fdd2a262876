"""The fleet in which one agent is slow and another is far away."""

from __future__ import annotations

import json
import socket
from pathlib import Path

from foglearn.demo.unequal_fleet import DUTY_CYCLE, UnequalFleet


def test_the_first_agent_is_slow_and_the_second_reaches_its_broker_over_a_bad_link(tmp_path: Path):
    fleet = UnequalFleet(tmp_path, 3, metrics=False)
    with socket.create_server(("127.0.0.1", 0)) as broker, fleet._proxy:
        at = {"host": "127.0.0.1", "port": broker.getsockname()[1]}
        slow, far, default = (
            json.loads(fleet._write_config(name, {"broker": at}).read_text()) for name in fleet.agents
        )
        assert (slow, default) == ({"broker": at, "duty": DUTY_CYCLE}, {"broker": at})
        with socket.create_connection((far["broker"]["host"], far["broker"]["port"])):
            assert far["broker"]["port"] != at["port"]
            broker.settimeout(10)
            broker.accept()[0].close()
