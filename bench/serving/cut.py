"""Measures what it costs to serve a model that is cut in two, compared with serving it on one worker.

The built-in `cnn` is cut after its first block. The worker of the entry node takes the HTTP requests and computes that
block. It sends the activations through mosquitto to the worker of a helper node, which computes the remaining segment.

One client queries three serving jobs: the cut model, the uncut model, and a cut model with int8 activations. The
baselines are a "bare" onnxruntime session in this process, and a raw round trip through the broker. All of them take
short turns, and each figure is the median of the turns. The jobs are sealed, and all MQTT connections use TLS.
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

from bench.observer import admit_observer
from bench.rawloop import cpu_seconds
from bench.serving.clients import TIMEOUT_S, bare_loop, build_http_request, http_loop
from bench.serving.pingpong import near_end
from bench.serving.served import IMAGES, IN_FLIGHT, REPEATS, SAMPLE_S, ServedModel, memory_mb, reference_process
from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.bus.packets import publish_header
from fog_common.wire import topics
from fog_common.wire.api.requests import SetNode
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.split_settings import cut_bytes
from fog_testkit.fleets.tls import TlsFleet
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet

CUT: Final = "c1"
"""The name of the block after which the model is cut."""
BYTE_COUNT_S: Final = 1.0
"""Roughly how long the bytes of requests are counted."""
IDLE_PAUSE_S: Final = 0.2
"""A pause long enough for the workers to send all their delayed acknowledgements."""


class LoadSample(NamedTuple):
    """The measurements of one turn."""

    ms: float
    """The median latency of a request."""
    images_s: float
    """Images per second."""
    cpu_us: float
    """CPU microseconds per image."""


class MeasuredJob(NamedTuple):
    """A serving job, and the processes whose CPU time counts for it."""

    served: ServedModel
    pids: Sequence[int]

    def measure_load(self, rows: int, in_flight: int) -> LoadSample:
        """Measure one turn with `rows` images in each request, and `in_flight` concurrent requests."""
        request = build_http_request(self.served.name, IMAGES[:rows])
        before = cpu_seconds(self.pids)
        latencies, rate = http_loop(self.served.url, request, in_flight, SAMPLE_S)
        return LoadSample(
            1000 * median(latencies), rows * rate, 1e6 * (cpu_seconds(self.pids) - before) / (rows * len(latencies))
        )


def measure() -> dict[str, dict[str, Any]]:
    """Return the `cut_*` figures, each with its `value` and further details."""
    with (
        tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder,
        TlsFleet(Path(folder), 4) as fleet,
        fleet.client(60.0) as client,
    ):
        fleet.wait_for_nodes(client, 5)
        entry, other_entry, other_helper, uncut_node = fleet.agents
        client.ask(SetNode(other_helper, rights=("aggregate", "see_samples")))
        cut = _start_cut_job(fleet, client, entry, CLOUD_NODE, "float32")
        int8 = _start_cut_job(fleet, client, other_entry, other_helper, "int8")
        served = ServedModel(fleet, client, "cnn", uncut_node)
        uncut = MeasuredJob(served, [served.pid])
        jobs = (cut, uncut, int8)
        export = export_source(served.result).export
        next_block = list(export.borders).index(CUT) + 1
        sent_bytes = cut_bytes(export, next_block)
        access = admit_observer(fleet)
        tls_files = (access.tls_ca, access.tls_cert, access.tls_key)
        for job in jobs:
            job.measure_load(len(IMAGES), IN_FLIGHT)
        with (
            reference_process(
                "pingpong", str(access.port), str(cut_bytes(export, export.block_count)), *tls_files
            ) as far_end_pid,
            near_end(access.port, tls_files) as paho,
        ):
            latency = _latency(jobs, partial(paho.round_trip, bytes(sent_bytes)))
            floor = _cpu_floor(
                uncut,
                partial(paho.round_trip, bytes(len(IMAGES) * sent_bytes)),
                [os.getpid(), int(far_end_pid), cut.pids[-1]],
            )
        busy_single_images = _collect_samples(jobs, rows=1, in_flight=IN_FLIGHT)
        sequential_batches = _collect_samples(jobs, rows=len(IMAGES), in_flight=1)
        busy_batches = _collect_samples(jobs, rows=len(IMAGES), in_flight=IN_FLIGHT)
        return {
            "cut_latency": latency,
            "cut_cpu": _compare_samples(sequential_batches, "cpu_us") | _cpu_shares(cut) | floor,
            "cut_cpu_busy": _compare_samples(busy_batches, "cpu_us"),
            "cut_rate": _compare_samples(busy_single_images, "images_s"),
            "cut_rate_32": _compare_samples(busy_batches, "images_s"),
            "cut_bytes": _overhead_bytes(access, cut, sent_bytes, IDLE_PAUSE_S)
            | {"float32": sent_bytes, "int8": cut_bytes(export, next_block, "int8")},
            "cut_bytes_busy": _overhead_bytes(access, cut, sent_bytes, 0.0),
            "cut_rss_mb": {
                name: memory_mb(pid)["value"]
                for name, pid in zip(("value", "segment", "uncut"), (*cut.pids[:2], served.pid), strict=True)
            },
        }


def _start_cut_job(fleet: LocalFleet, client: Client, entry: str, helper: str, activations: str) -> MeasuredJob:
    """Serve the cut model. The job's `pids` are the entry's and the helper's workers, their agents, and the broker."""
    served = ServedModel(fleet, client, "cnn", entry, via=helper, cut=CUT, fallback=False, activations=activations)
    assert fleet.broker is not None
    return MeasuredJob(
        served,
        [
            served.pid,
            *fleet.workers_of(helper),
            fleet.processes[entry].pid,
            fleet.processes[helper].pid,
            fleet.broker.pid,
        ],
    )


def _measure_bare(served: ServedModel, rows: int) -> LoadSample:
    """Measure one turn of the bare session. It has one thread and never waits, so its wall time is CPU time."""
    latencies, rate = served.run_bare_session(rows)
    return LoadSample(1000 * median(latencies), rows * rate, 1e6 / (rows * rate))


def _collect_samples(jobs: Sequence[MeasuredJob], rows: int, in_flight: int) -> list[list[LoadSample]]:
    """Return a list for each repeat, with a sample of each job and then one of the bare session."""
    return [
        [*(job.measure_load(rows, in_flight) for job in jobs), _measure_bare(jobs[0].served, rows)]
        for _ in range(REPEATS)
    ]


def _compare_samples(samples: Sequence[Sequence[LoadSample]], field: str) -> dict[str, float]:
    """Return the ratios and the medians of one field of the samples. `value` is the ratio of cut to uncut."""
    values = [[getattr(load, field) for load in sample] for sample in samples]
    medians = (round(median(column), 1) for column in zip(*values, strict=True))
    shown_medians = medians if field == "cpu_us" else map(round, medians)
    return {
        "value": median(cut / uncut for cut, uncut, _, _ in values),
        "to_bare": median(cut / bare for cut, _, _, bare in values),
        "int8_ratio": median(int8 / uncut for _, uncut, int8, _ in values),
        **dict(zip((field, "uncut", "int8", "bare"), shown_medians, strict=True)),
    }


def _latency(jobs: Sequence[MeasuredJob], round_trip: Callable[[], None]) -> dict[str, float]:
    """Measure the latency of one image. `value` is that of the cut model divided by that of the uncut one."""
    samples = [
        (
            *(job.measure_load(1, 1).ms for job in jobs),
            _measure_bare(jobs[0].served, 1).ms,
            1000 * median(bare_loop(round_trip, SAMPLE_S / 2)[0]),
        )
        for _ in range(REPEATS)
    ]
    names = ("ms", "uncut_ms", "int8_ms", "bare_ms", "round_trip_ms")
    ratio = median(cut / uncut for cut, uncut, *_ in samples)
    return {
        "value": ratio,
        **{name: median(column) for name, column in zip(names, zip(*samples, strict=True), strict=True)},
    }


def _cpu_shares(job: MeasuredJob) -> dict[str, float]:
    """Return how a cut job's CPU time divides among its processes, with one request of all IMAGES at a time."""
    before = [cpu_seconds([pid]) for pid in job.pids]
    for _ in range(REPEATS):
        job.measure_load(len(IMAGES), 1)
    used = [cpu_seconds([pid]) - cpu_before for pid, cpu_before in zip(job.pids, before, strict=True)]
    entry, segment, *_, broker = used
    return {"entry_share": entry / sum(used), "segment_share": segment / sum(used), "broker_share": broker / sum(used)}


def _cpu_floor(uncut: MeasuredJob, round_trip: Callable[[], None], pids: Sequence[int]) -> dict[str, float]:
    """Return what `cut_cpu` would be if a cut added only a raw round trip with the activations of all IMAGES.

    `pids` are the two ends of the round trip and the broker.
    """
    ratios = []
    for _ in range(REPEATS):
        uncut_us = uncut.measure_load(len(IMAGES), 1).cpu_us
        before = cpu_seconds(pids)
        images = len(IMAGES) * len(bare_loop(round_trip, SAMPLE_S / 2)[0])
        ratios.append(1 + 1e6 * (cpu_seconds(pids) - before) / images / uncut_us)
    return {"floor_ratio": median(ratios)}


def _overhead_bytes(access: BrokerConfig, job: MeasuredJob, activation_bytes: int, pause_s: float) -> dict[str, float]:
    """Measure the MQTT bytes, with headers, that the job's two workers publish for a request of one image.

    `entry` is what the entry sends besides the activations. `segment` is what the helper sends, including the scores.
    """
    events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
    with closing(MqttBus(access, "bench-bytes", events.put)) as bus:
        time.sleep(IDLE_PAUSE_S)
        bus.subscribe(f"{topics.PREFIX}/#")
        bus.start()
        while not isinstance(events.get(timeout=TIMEOUT_S), Connected):
            pass
        request_count = round(BYTE_COUNT_S / max(pause_s, 0.005))
        for _ in range(request_count + 1):
            http_loop(job.served.url, build_http_request(job.served.name, IMAGES[:1]), 1, 0.0)
            time.sleep(pause_s)
        activation_messages = packets = entry_bytes = helper_bytes = 0
        # One extra request was sent. The packets before its activations belong to the `request_count` earlier ones.
        while activation_messages <= request_count:
            event = events.get(timeout=TIMEOUT_S)
            if not isinstance(event, Received):
                continue
            route = topics.parse(event.topic)
            if route.kind != f"{topics.BULK}~{job.served.job}":  # not a data message of this job
                continue
            if len(event.payload) > activation_bytes:
                activation_messages += 1
            if activation_messages <= request_count:
                packet_bytes = len(publish_header(event.topic, len(event.payload), False, True)) + len(event.payload)
                if route.sender == CLOUD_NODE:
                    helper_bytes += packet_bytes
                else:
                    entry_bytes += packet_bytes
                packets += 1
    entry = entry_bytes / request_count - activation_bytes
    segment = helper_bytes / request_count
    return {"value": entry + segment, "entry": entry, "segment": segment, "packets": packets / request_count}
