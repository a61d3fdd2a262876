"""Three real nodes name the same machines. `make bench-takeover` tells the long form of this story, and times it."""

from __future__ import annotations

import signal

import pytest
from bench.small_node import inputs
from bench.small_node.fleet import running_site
from bench.small_node.takeover import NODES, STEP_S, Hall

from foglearn.demo.bad_network import Proxy
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program


@pytest.mark.slow
@pytest.mark.cold_start
def test_machines_move_after_a_kill_and_a_stop_with_their_alarm_and_without_a_gap(tmp_path):
    require_program("mosquitto", find_mosquitto())
    with Proxy() as proxy, running_site(NODES) as site:
        hall = Hall(site, proxy, 6)
        site.api.models.push(inputs.sensor_model(tmp_path, "pumps", hall.rows), "pumps")
        for node in site.agents:
            hall.start(node)
        site.fogctl("serve", "pumps", "--source", "pumps", "--events", "plant")
        holders = hall.wait_until_settled(6)
        hall.scale("pump-1", 3.0)
        (alarm,) = site.wait_for("alarm", lambda: hall.alarms_of("pump-1"))

        killed = holders["pump-1", "pumps"]
        hall.take_over(killed, lambda: site.kill(killed))
        assert all(node in (killed, hall.holders()[key]) for key, node in holders.items())
        site.wait_for("second witness", lambda: site.api.alarms.show(alarm.number).node != killed)

        stopped, since = hall.holders()["pump-1", "pumps"], len(site.messages)
        site.wait_for("answers", lambda: len(site.messages) > since + 12)
        hall.take_over(stopped, lambda: site.kill(stopped, signal.SIGTERM, 30))
        (last,) = {*site.agents} - {killed, stopped}
        site.wait_for("all machines on the last node", lambda: hall.holders() == dict.fromkeys(holders, last))
        site.wait_for("third witness", lambda: site.api.alarms.show(alarm.number).node == last)
        assert hall.answer_gaps(since, ("pumps",))["pumps"] < 1.5 * STEP_S
        assert [(each.number, each.count, each.ended_at) for each in hall.alarms_of("pump-1")] == [
            (alarm.number, 1, None)
        ]
        assert not any(each.standby for each in site.api.alarms.machines())
