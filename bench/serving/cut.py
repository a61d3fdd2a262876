"""The zoo's `cnn`, cut behind its first block, on two workers and mosquitto; beside it the same model on one worker.

Both are asked over HTTP by the same client. They, a cut with int8 activations, a bare session and a raw ping-pong take short turns;
each figure is the median of the turns.
"""

from __future__ import annotations

import os
import queue
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from bench.rawloop import cpu_seconds
from bench.serving.clients import TIMEOUT_S, bare_loop, http_loop, posted
from bench.serving.pingpong import near_end
from bench.serving.served import IMAGES, IN_FLIGHT, TURN_S, TURNS, Served, memory_mb, reference
from fog_common.bus.base import BusEvent, Connected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.bus.packets import publish_head
from fog_common.wire import topics
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.split_settings import row_bytes
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet

CUT: Final = "c1"
SLACK_MS: Final = 2.0
COUNTED_S: Final = 1.0
"""About the time in which the bytes of requests are counted."""
SELDOM_S: Final = 0.2
"""Pause after which no acknowledgement waits any more."""


class Turn(NamedTuple):
    ms: float
    """Median of the requests."""
    images_s: float
    cpu_us: float
    """Of an image."""


class Asked(NamedTuple):
    """A job, and the processes whose CPU counts for it."""

    served: Served
    pids: Sequence[int]

    def turn(self, rows: int, in_flight: int) -> Turn:
        request, before = posted(self.served.name, IMAGES[:rows]), cpu_seconds(self.pids)
        latencies, rate = http_loop(self.served.url, request, in_flight, TURN_S)
        return Turn(1000 * median(latencies), rows * rate, 1e6 * (cpu_seconds(self.pids) - before) / (rows * len(latencies)))


def measure() -> dict[str, dict[str, Any]]:
    """The figures of BARS that begin with `cut`, each with `value` and its parts."""
    with (
        tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder,
        LocalFleet(Path(folder), 4, broker="mosquitto") as fleet,
        fleet.client(60.0) as client,
    ):
        fleet.wait_for_nodes(client, 5)
        entry, other_entry, other_helper, alone = fleet.agents
        cut, int8 = _cut(fleet, client, entry, CLOUD_NODE, "float32"), _cut(fleet, client, other_entry, other_helper, "int8")
        served = Served(fleet, client, "cnn", alone)
        jobs, export = (cut, Asked(served, [served.pid]), int8), export_source(served.result).export
        border, port = export.borders[CUT].tensor, fleet.broker_config.port
        for job in jobs:
            job.turn(len(IMAGES), IN_FLIGHT)
        with reference("pingpong", str(port), str(row_bytes(export.signature.outputs[0]))) as far_end, near_end(port) as paho:
            latency = _latency(jobs, partial(paho.round_trip, bytes(row_bytes(border))))
            floor = _floor(jobs[1], partial(paho.round_trip, bytes(len(IMAGES) * row_bytes(border))), [os.getpid(), int(far_end), cut.pids[-1]])
        single, full, busy = (_turns(jobs, *load) for load in ((1, IN_FLIGHT), (len(IMAGES), 1), (len(IMAGES), IN_FLIGHT)))
        return {
            "cut_latency": latency,
            "cut_cpu": _compared(full, "cpu_us") | _shares(cut) | floor,
            "cut_cpu_busy": _compared(busy, "cpu_us"),
            "cut_rate": _compared(single, "images_s"),
            "cut_rate_32": _compared(busy, "images_s"),
            "cut_bytes": _bytes(fleet, cut, row_bytes(border), SELDOM_S) | {"float32": row_bytes(border), "int8": row_bytes(border, "int8")},
            "cut_bytes_busy": _bytes(fleet, cut, row_bytes(border), 0.0),
            "cut_rss_mb": {
                name: memory_mb(pid)["value"] for name, pid in zip(("value", "segment", "uncut"), (*cut.pids[:2], served.pid), strict=True)
            },
        }


def _cut(fleet: LocalFleet, client: Client, entry: str, helper: str, activations: str) -> Asked:
    """Its processes: the workers of entry and segment, their agents, the broker."""
    served = Served(fleet, client, "cnn", entry, via=helper, cut=CUT, fallback=False, activations=activations)
    assert fleet.broker is not None
    return Asked(served, [served.pid, *fleet.workers_of(helper), fleet.processes[entry].pid, fleet.processes[helper].pid, fleet.broker.pid])


def _bare(served: Served, rows: int) -> Turn:
    """The loop has one thread and never waits, so its time is CPU time."""
    latencies, rate = served.bare(rows)
    return Turn(1000 * median(latencies), rows * rate, 1e6 / (rows * rate))


def _turns(jobs: Sequence[Asked], rows: int, in_flight: int) -> list[list[Turn]]:
    """Each: of the jobs, and of the bare session."""
    return [[*(job.turn(rows, in_flight) for job in jobs), _bare(jobs[0].served, rows)] for _ in range(TURNS)]


def _compared(turns: Sequence[Sequence[Turn]], field: str) -> dict[str, float]:
    figures = [[getattr(each, field) for each in turn] for turn in turns]
    medians = (round(median(column), 1) for column in zip(*figures, strict=True))
    return {
        "value": median(cut / uncut for cut, uncut, _, _ in figures),
        "to_bare": median(cut / bare for cut, _, _, bare in figures),
        "int8_ratio": median(int8 / uncut for _, uncut, int8, _ in figures),
        **dict(zip((field, "uncut", "int8", "bare"), medians if field == "cpu_us" else map(round, medians), strict=True)),
    }


def _latency(jobs: Sequence[Asked], round_trip: Callable[[], None]) -> dict[str, float]:
    turns = [
        (*(job.turn(1, 1).ms for job in jobs), _bare(jobs[0].served, 1).ms, 1000 * median(bare_loop(round_trip, TURN_S / 2)[0])) for _ in range(TURNS)
    ]
    names = ("ms", "uncut_ms", "int8_ms", "bare_ms", "round_trip_ms")
    ratio = median(cut / (bare + 2 * trip + SLACK_MS) for cut, _, _, bare, trip in turns)
    return {"value": ratio, **{name: median(column) for name, column in zip(names, zip(*turns, strict=True), strict=True)}}


def _shares(job: Asked) -> dict[str, float]:
    """Of the CPU, with full requests one at a time."""
    before = [cpu_seconds([pid]) for pid in job.pids]
    for _ in range(TURNS):
        job.turn(len(IMAGES), 1)
    entry, segment, *_, broker = used = [cpu_seconds([pid]) - each for pid, each in zip(job.pids, before, strict=True)]
    return {"entry_share": entry / sum(used), "segment_share": segment / sum(used), "broker_share": broker / sum(used)}


def _floor(uncut: Asked, round_trip: Callable[[], None], pids: Sequence[int]) -> dict[str, float]:
    """`cut_cpu` if a cut added only a raw round trip with a full request's activations. pids: of its two ends and the broker."""
    ratios = []
    for _ in range(TURNS):
        uncut_us, before = uncut.turn(len(IMAGES), 1).cpu_us, cpu_seconds(pids)
        images = len(IMAGES) * len(bare_loop(round_trip, TURN_S / 2)[0])
        ratios.append(1 + 1e6 * (cpu_seconds(pids) - before) / images / uncut_us)
    return {"floor_ratio": median(ratios)}


def _bytes(fleet: LocalFleet, job: Asked, activation_bytes: int, pause_s: float) -> dict[str, float]:
    """Whole MQTT packets of the job's two workers, for a request. Parts: of the entry's and of the segment's; the latter have the scores."""
    events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
    with closing(MqttBus(fleet.broker_config, "bench-bytes", events.put)) as bus:
        time.sleep(SELDOM_S)
        bus.subscribe(f"{topics.PREFIX}/{fleet.fleet}/#")
        bus.start()
        while not isinstance(events.get(timeout=TIMEOUT_S), Connected):
            pass
        counted = round(COUNTED_S / max(pause_s, 0.005))
        for _ in range(counted + 1):
            http_loop(job.served.url, posted(job.served.name, IMAGES[:1]), 1, 0.0)
            time.sleep(pause_s)
        flights, packets, sizes = 0, 0, {False: 0, True: 0}
        while flights <= counted:  # the packets before the last flight are those of all other requests
            event = events.get(timeout=TIMEOUT_S)
            if isinstance(event, Received) and (route := topics.parse(event.topic)).kind == f"{topics.BULK}~{job.served.job}":
                flights += len(event.payload) > activation_bytes
                if flights <= counted:
                    sizes[route.sender == CLOUD_NODE] += len(publish_head(event.topic, len(event.payload), False, True)) + len(event.payload)
                    packets += 1
    entry, segment = sizes[False] / counted - activation_bytes, sizes[True] / counted
    return {"value": entry + segment, "entry": entry, "segment": segment, "packets": packets / counted}
