"""Check that every alarm is listed exactly once, with its own time, while the fleet's processes are killed.

Two nodes watch twelve machines each, under two coordinators on PostgreSQL. The second node has no uplink for the whole
campaign. Agents, broker and leader are killed at random, and the nodes' clocks jump by up to a year. The reference is
when each fault's first event has reached the site's own broker. The exit code is 1 if a record is lost, doubled or late.
"""

from __future__ import annotations

import argparse
import os
import random
import sys
import threading
import time
from collections import Counter
from contextlib import closing
from typing import Any, Final

from bench.alarms.hall import MODEL, Hall, agent_keys
from bench.chaos.fleet import CLOCK_SHIM_FOLDER
from bench.cluster.relay import Relay
from fog_common.wire.api.alarms import MAX_LISTED_ALARMS, Alarm
from fog_common.wire.serving.alarms import MIN_JOIN_S
from fog_testkit.fleets import engines
from fog_testkit.fleets.cluster import COORDINATORS, StandbyFleet

NODES: Final = ("agent-1", "agent-2")
MACHINES: Final = 12
FAULT_S: Final = 25.0
FAULT_EVERY_S: Final = 20.0
"""The machines take turns, so that two faults of one lie too far apart to join."""
MAX_ERROR_S: Final = 3.0
DISRUPTIONS: Final = ("agent", "agent", "clock", "broker", "leader", "coordinators")


class SkewedFleet(StandbyFleet):
    def spawn(self, name: str, command: list[str], **options: Any) -> None:  # type: ignore[override]
        path = os.pathsep.join([str(CLOCK_SHIM_FOLDER), os.environ.get("PYTHONPATH", "")])
        super().spawn(
            name, ["/usr/bin/env", f"FOG_CLOCK={self.folder / name}.clock", f"PYTHONPATH={path}", *command], **options
        )


def say(line: str) -> None:
    sys.stdout.write(f"{line}\n")


def disrupt(fleet: SkewedFleet, keys: dict[str, dict[str, Any]], rng: random.Random) -> str:
    kind, node = rng.choice(DISRUPTIONS), rng.choice(NODES)
    if kind == "agent":
        fleet.kill(node)
        fleet.start_agent(node, **keys[node])
    elif kind == "clock":
        (fleet.folder / f"{node}.clock").write_text(str(rng.choice((-300 * 86_400, -3600, 0, 7200, 300 * 86_400))))
    elif kind == "broker":
        fleet.restart_broker()
    else:
        for name in [fleet.leader] if kind == "leader" else COORDINATORS:
            fleet.kill(name)
        if kind == "leader":
            engines.wait_until(fleet.ping, "the standby's takeover")
        fleet.restore()
    return kind


def cause_faults(hall: Hall, topics: list[str], until: float) -> None:
    for turn in range(int((until - time.time()) / FAULT_EVERY_S)):
        hall.faulty_until[topics[turn % len(topics)]] = time.time() + FAULT_S
        time.sleep(FAULT_EVERY_S)


def compare(hall: Hall, alarms: list[Alarm]) -> bool:
    first_events: list[tuple[str, float]] = []
    last_at: dict[str, float] = {}
    for at, event in hall.anomalies:
        if at > last_at.get(event["machine"], 0.0) + MIN_JOIN_S:
            first_events.append((event["machine"], at))
        last_at[event["machine"]] = at
    records = [(alarm.machine.partition("/")[2], alarm.started_at) for alarm in alarms]
    errors_s = [
        [abs(began - at) for name, began in records if name == machine and abs(began - at) < MIN_JOIN_S / 2]
        for machine, at in first_events
    ]
    lost, doubled = sum(not each for each in errors_s), sum(len(each) > 1 for each in errors_s)
    worst_s = max((error for each in errors_s for error in each), default=0.0)
    unended = sum(alarm.ended_at is None for alarm in alarms)
    say(
        f"{len(first_events)} alarms on the site's broker, {len(records)} listed: {dict(Counter(a.node for a in alarms))}"
    )
    say(f"{lost} lost, {doubled} doubled, {unended} not ended; the largest error of a start is {worst_s:.1f} s")
    return 0 < len(records) == len(first_events) and not (lost or doubled or unended) and worst_s <= MAX_ERROR_S


def run(fleet: SkewedFleet, hall: Hall, uplink: Relay, seconds: float, rng: random.Random) -> bool:
    keys = {node: agent_keys(fleet.folder, hall.broker.port, {"pump": f"{node}/{{machine}}"}) for node in NODES}
    keys[NODES[1]]["broker"] = {"host": fleet.broker_config.host, "port": uplink.port}
    for node in ("cloud-1", *NODES):
        fleet.start_agent(node, **keys.get(node, {}))
    with fleet.connect() as api:
        engines.wait_until(lambda: sum(node.state == "online" for node in api.nodes()) > len(NODES), "the nodes")
        api.train(MODEL, task="anomalies")
        api.serve(MODEL, sources="pump", events="plant", hold=2)
        engines.wait_until(lambda: len(api.alarms.machines()) == len(hall.faulty_until), "the machines")
    uplink.cut()
    until = time.time() + seconds
    topics = rng.sample(sorted(hall.faulty_until), len(hall.faulty_until))
    threading.Thread(target=cause_faults, args=(hall, topics, until), daemon=True).start()
    disruptions: Counter[str] = Counter()
    while time.time() < until:
        time.sleep(rng.uniform(20, 80))
        disruptions[disrupt(fleet, keys, rng)] += 1
    uplink.mend()
    time.sleep(120)
    say(f"{seconds:.0f} s without the uplink of {NODES[1]}; killed or changed: {dict(disruptions)}")
    with fleet.connect() as api:
        alarms = api.alarms.list("all", limit=MAX_LISTED_ALARMS)
    others = Counter(f"{alarm.node} {alarm.kind}" for alarm in alarms if alarm.kind != "anomaly")
    say(f"other alarms: {dict(others)}")
    return compare(hall, [alarm for alarm in alarms if alarm.kind == "anomaly"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=3600.0)
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    topics = [f"{node}/m{number}-{index}" for number, node in enumerate(NODES, 1) for index in range(MACHINES)]
    with engines.scratch_folder() as folder, closing(Hall(topics)) as hall:
        fleet = SkewedFleet(folder, len(NODES), start_agents=False)
        with engines.running(fleet.database), fleet, closing(Relay(fleet.broker_config)) as uplink:
            return 0 if run(fleet, hall, uplink, arguments.seconds, random.Random(arguments.seed)) else 1


if __name__ == "__main__":
    sys.exit(main())
