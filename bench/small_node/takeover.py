"""Three nodes name the same 30 machines and one RTSP camera, and are killed, cut off and drained in turn.

    python -m bench.small_node.takeover

A node is `cut_off` from the coordinator, or `blind` for its sources, or both in `silence`. `fogctl watch` learns the
machines. A second model of them and the camera's model publish every answer, which shows the gaps.
The exit code is 1 if a takeover was late, a drain left a gap, an alarm was doubled, or a verdict was lost.
"""

# ruff: noqa: T201
from __future__ import annotations

import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from itertools import pairwise
from typing import Any, Final
from urllib.parse import urlsplit

from bench.small_node import inputs
from bench.small_node.fleet import ALARM_POLICY, Site, running_site, sensor
from fog_common.wire.api.alarms import Alarm
from foglearn.demo.bad_network import Proxy
from foglearn.fleet.local_fleet import CLOUD_NODE

NODES: Final = 3
MAX_TAKEOVER_S: Final = 30.0
"""Beyond the short window."""
WINDOW_S, STEP_S = 10.0, 2.0
Key = tuple[str, str]
"""A machine's name and a model."""


class Hall:
    """A node's links to the fleet's broker, the plant's and the camera pass the proxy. `camera` is its source."""

    def __init__(self, site: Site, proxy: Proxy, machines: int, camera: Mapping[str, Any] | None = None) -> None:
        self.site = site
        self.rows = {f"pump-{number}": rows for number, rows in enumerate(inputs.normal_runs(machines))}
        self.rows["pump-0"] = self.rows["pump-0"][:20]  # so that only a verdict's change is new to the model
        self._camera = camera
        ports = [site.broker_config.port, site.plant.port, *([urlsplit(camera["rtsp"]).port] if camera else [])]
        self.links = {node: [proxy.link(node, "127.0.0.1", port) for port in ports] for node in site.agents}
        site.start_agent(CLOUD_NODE)  # it aggregates
        site.replay({f"hall/{name}": rows for name, rows in self.rows.items()})

    def start(self, node: str) -> None:
        fleet, plant = ({"host": "127.0.0.1", "port": link.port} for link in self.links[node][:2])
        sources = {"pumps": sensor("hall/{machine}")}
        if self._camera:
            sources["gate"] = {**self._camera, "rtsp": f"rtsp://127.0.0.1:{self.links[node][2].port}/main"}
        links = {"broker": fleet, "brokers": {"plant": plant | {"publish_under": "alarms", "discovery": True}}}
        policy = ALARM_POLICY | {"record": {"sources": ["pumps"]}}
        self.site.add_node(node, sources, policy=policy, **links)

    def holders(self) -> dict[Key, str]:
        """Return the node of each machine's status, if that is alive and has an answer."""
        statuses = (each for topic, each in self.site.statuses().items() if topic.startswith("alarms/machines/"))
        return {(each["machine"], each["model"]): each["node"] for each in statuses if "answer_time" in each}

    def wait_until_settled(self, count: int) -> dict[Key, str]:
        """Wait until each machine is watched, and all other nodes stand by for it."""

        def settled() -> dict[Key, str] | None:
            machines = self.site.api.alarms.machines()
            placed = {(each.machine.rpartition("/")[2], each.model): each.node for each in machines}
            has_seconds = all(len(each.standby) == NODES - 1 and each.state != "starting" for each in machines)
            return placed if len(placed) == count and has_seconds and placed == self.holders() else None

        return self.site.wait_for("settled placement", settled)

    def take_over(self, victim: str, harm: Callable[[], object]) -> float:
        """Return the seconds until the status of each of the victim's machines has another node's answer."""
        lacking = {key for key, node in self.holders().items() if node == victim}
        began_at, since = time.monotonic(), len(self.site.messages)
        harm()

        def taken_at() -> float | None:
            first: dict[Key, float] = {}
            for received_at, topic, fields in self.site.messages[since:]:
                # A source's status names one of its machines too, and may come first.
                if topic.startswith("alarms/machines/") and "answer_time" in fields and fields["node"] != victim:
                    first.setdefault((fields["machine"], fields["model"]), received_at)
            return max(first[key] for key in lacking) if lacking <= first.keys() else None

        return self.site.wait_for(f"takeover from {victim}", taken_at, 120) - began_at

    def scale(self, machine: str, factor: float) -> None:
        rows = [{name: factor * value for name, value in row.items()} for row in self.rows[machine]]
        self.site.machines = {**self.site.machines, f"hall/{machine}": rows}

    def alarms_of(self, machine: str, after: int = 0) -> list[Alarm]:
        alarms = (each for each in self.site.api.alarms.list("all", machine=machine) if each.number > after)
        return [each for each in alarms if (each.model, each.kind) == ("pumps", "anomaly")]

    def raise_alarm(self, machine: str, factor: float) -> Alarm:
        self.scale(machine, factor)
        since = time.time() - WINDOW_S

        def lasting() -> list[Alarm]:
            ongoing = (each for each in self.alarms_of(machine) if each.ended_at is None and each.verdict is None)
            return [each for each in ongoing if time.time() > max(each.started_at, since + WINDOW_S) + 2 * WINDOW_S]

        return self.site.wait_for(f"alarm of {machine}", lasting)[0]

    def teach(self, alarm: Alarm) -> None:
        api = self.site.api
        closed = api.alarms.close(alarm.number, "normal", wait=300)
        if closed.effect != "learned":
            raise RuntimeError(f"alarm {alarm.number} was not learned: {closed.effect_text}")

    def answer_gaps(self, since: int, models: tuple[str, ...]) -> dict[str, float]:
        """Return each model's longest time between two answers for one machine, by the answers' own times."""
        times: dict[Key, list[float]] = {}
        for _, topic, fields in self.site.messages[since:]:
            if topic.endswith("/events") and fields["model"] in models:
                at = datetime.fromisoformat(fields["time"]).timestamp()
                times.setdefault((fields["machine"], fields["model"]), []).append(at)
        gaps = [(key[1], b - a) for key, own in times.items() for a, b in pairwise(sorted(own))]
        return {model: max(gap for name, gap in gaps if name == model) for model in models}

    def longest_wrong_status_s(self, since: int, victim: str) -> float:
        """Return the longest time for which the victim's status has stood in place of another node's live one."""
        watched: set[str] = set()
        wrong_since: dict[str, float] = {}
        longest_s = 0.0
        for received_at, topic, fields in self.site.messages[since:]:
            if topic.startswith("alarms/machines/") and topic.endswith("/status"):
                if fields["node"] != victim and fields["alive"]:
                    watched.add(topic)
                    longest_s = max(longest_s, received_at - wrong_since.pop(topic, received_at))
                elif fields["node"] == victim and not fields["alive"] and topic in watched:
                    wrong_since.setdefault(topic, received_at)
        return max([longest_s, *(time.monotonic() - at for at in wrong_since.values())])


def start_hall(site: Site, proxy: Proxy) -> Hall:
    hall = Hall(site, proxy, 30, site.add_camera(inputs.clip("busy")) | {"machine": "gate", "rate": 2})
    site.fogctl("model", "push", inputs.sensor_model(site.folder, "each", hall.rows), "--name", "each")
    site.fogctl("model", "push", inputs.photo_model(0), "--name", "gate")
    for node in site.agents:
        hall.start(node)
    site.fogctl("watch", "pumps", "--events", "plant", "--learn", "60s")
    site.wait_for("end of the learning", lambda: site.api.watches()["pumps"].state == "watching", 600)
    site.fogctl("serve", "each", "--source", "pumps", "--events", "plant")
    site.fogctl("serve", "gate", "--source", "gate", "--events", "plant")
    return hall


def run(hall: Hall) -> Iterator[tuple[str, bool]]:
    site, count = hall.site, 2 * len(hall.rows) + 1
    taught, gate = ("pump-0", "pumps"), ("gate", "gate")
    holders = hall.wait_until_settled(count)
    print("machines and models on each node:", dict(Counter(holders.values())), flush=True)
    hall.teach(hall.raise_alarm("pump-0", 1.5))
    faulty = next(name for (name, model), node in holders.items() if (name, model) != taught and model == "pumps")
    fault = hall.raise_alarm(faulty, 3.0)

    def kill(node: str) -> Callable[[], None]:
        site.kill(node)
        return lambda: hall.start(node)

    def silence(node: str, links: slice = slice(None)) -> Callable[[], object]:
        for link in hall.links[node][links]:
            link.black_hole()
        return lambda: [link.heal() for link in hall.links[node]]

    def cut_off(node: str) -> Callable[[], object]:
        return silence(node, slice(1))

    def blind(node: str) -> Callable[[], object]:
        return silence(node, slice(1, None))

    def drain(node: str) -> Callable[[], None]:
        site.fogctl("node", "drain", node)
        return lambda: site.fogctl("node", "drain", node, "--undo")

    def stop(node: str) -> Callable[[], None]:
        site.kill(node, signal.SIGTERM, 30)
        return lambda: hall.start(node)

    for harm in (kill, silence, cut_off, blind, drain, stop):
        for subject in ((faulty, "pumps"), gate, taught):
            victim, since, cures = holders[subject], len(site.messages), list[Callable[[], object]]()
            if harm is kill or subject != taught:
                time.sleep(2 * STEP_S)
                seconds = hall.take_over(victim, lambda: cures.append(harm(victim)))  # noqa: B023
                time.sleep(15)  # a last will may come late
                cures[0]()
                before, holders = holders, hall.wait_until_settled(count)
                moved = {key for key in holders if holders[key] != before[key]}
                gaps, wrong_s = hall.answer_gaps(since, ("each", "gate")), hall.longest_wrong_status_s(since, victim)
                is_in_time = seconds <= MAX_TAKEOVER_S + WINDOW_S * (subject != gate)
                has_no_gap = gaps["each"] < 1.5 * STEP_S and gaps["gate"] < 1.5
                yield (
                    f"{harm.__name__:<8}{len(moved):>3} moved in {seconds:4.1f} s, with gaps of {gaps['each']:4.1f} s "
                    f"(sensors) and {gaps['gate']:4.1f} s (camera), and a wrong status for {wrong_s:.2f} s",
                    (has_no_gap if harm in (cut_off, drain, stop) else is_in_time)
                    and wrong_s < 1
                    and moved == {key for key in before if before[key] == victim},
                )

    spanning = hall.alarms_of(faulty, after=fault.number - 1)
    yield f"the fault that spans the moves is {len(spanning)} alarm", [each.ended_at for each in spanning] == [None]
    hall.teach(last := hall.raise_alarm("pump-0", 2.0))
    for factor in (1.5, 2.0):
        hall.scale("pump-0", factor)
        time.sleep(3 * WINDOW_S)
        status = site.latest["alarms/machines/pump-0/pumps/pumps/status"]
        yield (
            f"pump-0 at {factor:g} times its readings has {status['ratio']:.2f} × the threshold after alarm {last.number}",
            not status["anomaly"],
        )


def main() -> int:
    with Proxy() as proxy, running_site(NODES) as site:
        misses = 0
        for text, holds in run(start_hall(site, proxy)):
            print(f"{'ok' if holds else 'MISSED':<7}{text}", flush=True)
            misses += not holds
    return int(misses > 0)


if __name__ == "__main__":
    sys.exit(main())
