"""One node with 600 MB watches a camera and 100 machines under three models, through two rollouts and a refit.

    python -m bench.small_node.hall [--minutes 60]

`fogctl watch` learns half of the machines on the node. The others and the camera get models that were pushed. The
minutes begin when the learning period is over, and nothing is changed in their first and last quarter. The exit code
is 1 if a machine or the camera went unanswered, a worker was restarted or killed, or memory grew.
"""

# ruff: noqa: T201
from __future__ import annotations

import argparse
import contextlib
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from itertools import pairwise
from statistics import median
from typing import Final

import numpy as np

from bench.small_node import inputs, meters
from bench.small_node.fleet import ALARM_POLICY, NODE, Message, Site, running_site, sensor
from foglearn.fleet.local_fleet import CLOUD_NODE

MACHINES_PER_MODEL: Final = 50
MODELS: Final = ("gate", "north", "south")
"""Each has the name of its source."""
CHANGED_MACHINE: Final = "north-0"
MAX_PAUSE_S: Final = 15.0
"""A status with the newest answer comes every ten seconds."""
MAX_GROWTH: Final = 0.05
SAMPLE_INTERVAL_S: Final = 2.0


def start_hall(site: Site, memory_mb: int, learn_s: int, rate: float) -> None:
    runs = inputs.normal_runs(MACHINES_PER_MODEL)
    north, south = ({f"{side}-{number}": rows for number, rows in enumerate(runs)} for side in ("north", "south"))
    sources = {side: sensor(f"hall/{side}/{{machine}}") for side in ("north", "south")}
    sources["gate"] = site.add_camera(inputs.clip("busy")) | {"rate": rate}
    for version, rows_used in enumerate((300, 400)):
        log = {machine: rows[:rows_used] for machine, rows in south.items()}
        site.fogctl("model", "push", inputs.sensor_model(site.folder, f"south-v{version}", log), "--name", "south")
        site.fogctl("model", "push", inputs.photo_model(version), "--name", "gate")
    site.start_agent(CLOUD_NODE)  # it aggregates
    site.add_node(NODE, sources, memory_mb=memory_mb, policy=ALARM_POLICY | {"record": {"sources": ["north"]}})
    site.replay({f"hall/{machine.partition('-')[0]}/{machine}": rows for machine, rows in (north | south).items()})
    for model in ("gate", "south"):
        site.fogctl("serve", f"{model}:1", "--source", model, "--events", "plant", "--hold", 2)
    site.fogctl("watch", "north", "--events", "plant", "--learn", f"{learn_s}s")
    site.wait_for_answers(2 * MACHINES_PER_MODEL + len(MODELS))
    site.wait_for("end of the learning", lambda: site.api.watches()["north"].state == "watching", learn_s + 600)


def roll_out(site: Site, model: str, *options: str) -> None:
    site.fogctl("rollout", f"{model}:2", *options)
    site.wait_for(f"version 2 of {model}", lambda: _version(site, model) == 2)


def refit(site: Site) -> None:
    """Change a machine for good, and close its alarm as normal."""
    topic, version = f"hall/north/{CHANGED_MACHINE}", _version(site, "north")
    changed_rows = [{name: 1.5 * value for name, value in row.items()} for row in site.machines[topic]]
    site.machines = {**site.machines, topic: changed_rows}
    time.sleep(30)
    wanted = (f"{site.site_of(NODE)}/{CHANGED_MACHINE}", "anomaly", None)
    alarm, *_ = site.wait_for(
        "alarm", lambda: [each for each in site.api.alarms.list() if (each.machine, each.kind, each.ended_at) == wanted]
    )
    site.fogctl("alarms", "close", alarm.number, "--normal")
    site.wait_for("learned verdict", lambda: site.api.alarms.show(alarm.number).effect == "learned")
    site.wait_for("refitted version", lambda: _version(site, "north") > version)


def longest_pauses(messages: Sequence[Message], start: float, end: float) -> dict[str, float]:
    """Return for each status topic the longest time between `start` and `end` in which it showed no new answer."""
    arrivals: dict[str, dict[str, float]] = {}
    for received_at, topic, fields in messages:
        if topic.endswith("/status"):
            by_answer = arrivals.setdefault(topic, {})
            if "answer_time" in fields:
                by_answer.setdefault(fields["answer_time"], received_at)
    return {
        topic: max(b - a for a, b in pairwise([start, *(at for at in by_answer.values() if start < at < end), end]))
        for topic, by_answer in arrivals.items()
    }


def run(site: Site, minutes: float) -> bool:
    workers = _serving_workers(site)
    start, quarter_s = time.monotonic(), 15 * minutes
    with _memory_samples(site) as samples:
        time.sleep(quarter_s)
        for name, step in {
            "the rollout of a sensor model": lambda: roll_out(site, "south"),
            "the rollout of the camera's model": lambda: roll_out(site, "gate", "--canary", "0%"),
            "an alarm, its verdict and the refit": lambda: refit(site),
        }.items():
            began_at = time.monotonic()
            step()
            print(f"{time.monotonic() - began_at:4.0f} s for {name}, and then {samples[-1][1]:.0f} MB", flush=True)
        time.sleep(max(quarter_s, start + 4 * quarter_s - time.monotonic()))
    end = time.monotonic()

    pauses = longest_pauses(site.messages, start, end)
    worst = max(pauses, key=pauses.__getitem__)
    not_alive = [m for m in site.messages if m.received_at > start and m.fields.get("alive") is False]
    dropped = sum(source.dropped for worker in site.workers(NODE) for source in worker.sources if source.name != "gate")
    kills = [line for line in site.log(NODE).splitlines() if "again_in_s" in line or "(memory_mb); stopped" in line]
    first = median(mb for at, mb in samples if at < start + quarter_s)
    last = median(mb for at, mb in samples if at > end - quarter_s)
    checks = {
        f"the longest pause on {len(pauses)} status topics is {pauses[worst]:.1f} s, on {worst}": (
            pauses[worst] <= MAX_PAUSE_S
        ),
        f"{len(not_alive)} statuses were not alive {not_alive[:1] or ''}": not not_alive,
        f"{dropped} windows were dropped": not dropped,
        f"the workers' incarnations were {workers}, and are {_serving_workers(site)}": workers
        == _serving_workers(site),
        f"{len(kills)} workers crashed or were killed {kills[:1] or ''}": not kills,
        f"memory is {first:.0f} MB in the first quarter and {last:.0f} MB in the last": last
        <= first * (1 + MAX_GROWTH),
    }
    print(f"{(end - start) / 60:.1f} minutes, with {len(site.api.alarms.list('all'))} alarms")
    tenths = np.array_split([mb for _, mb in samples], 10)
    print("MB in each tenth:", *(f"{median(tenth):.0f}" for tenth in tenths))
    print(f"the node's peak is {max(mb for _, mb in samples):.0f} MB, and {site.reserved_mb(NODE):.0f} MB are reserved")
    for text, holds in checks.items():
        print(f"{'ok' if holds else 'MISSED':<7}{text}")
    return all(checks.values())


@contextlib.contextmanager
def _memory_samples(site: Site) -> Iterator[list[tuple[float, float]]]:
    """Collect pairs of `time.monotonic` and the node's MB."""
    samples: list[tuple[float, float]] = []
    has_ended = threading.Event()

    def sample() -> None:
        while not has_ended.wait(SAMPLE_INTERVAL_S):
            samples.append((time.monotonic(), meters.memory_mb(site.tree(NODE))))

    threading.Thread(target=sample, daemon=True).start()
    try:
        yield samples
    finally:
        has_ended.set()


def _version(site: Site, model: str) -> int:
    return int(site.latest[f"alarms/{NODE}/{model}/{model}/status"]["version"] or 0)


def _serving_workers(site: Site) -> dict[str, int]:
    return {worker.job: worker.incarnation for worker in site.workers(NODE) if worker.sources}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--memory-mb", type=int, default=600, help="the node's `memory_mb`; 0 is no limit")
    parser.add_argument("--rate", type=float, default=5, help="the camera's frames per second")
    options = parser.parse_args()
    with running_site() as site:
        print(f"the fleet is in {site.folder}", flush=True)
        start_hall(site, options.memory_mb, learn_s=max(60, round(5 * options.minutes)), rate=options.rate)
        print("the learning period is over", flush=True)
        if not run(site, options.minutes):
            sys.exit(f"The logs are in {site.folder}.")


if __name__ == "__main__":
    main()
