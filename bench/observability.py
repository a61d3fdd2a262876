"""Measures what metrics cost, and whether the byte counters are right.

    python -m bench.observability [scrape] [overhead] [bytes] [idle]

- `scrape`: the time to fetch the coordinator's Prometheus page for 1 000 made-up nodes.
- `overhead`: how much metrics and energy metering slow down a round, on two live fleets that run alternately.
- `bytes`: the difference between foglearn's byte counters and those of the MQTT broker, mosquitto.
- `idle`: how much an idle coordinator writes to its disk while it is scraped.

Each measurement returns a dict whose `value` is compared with its bound, and whose other keys are details.
"""

from __future__ import annotations

import json
import math
import os
import signal
import statistics
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import psutil

from bench.observer import admit_observer
from fog_common.bus.base import BusEvent, Connected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.telemetry.metrics import ENERGY_USES, NODE_GAUGES, joules_counter
from fog_common.wire.api.states import CANCELLED, ENDED_STATES
from fog_common.wire.control.messages import Announce, Heartbeat, Profile
from fog_coordinator.api.prometheus import MetricsExporter
from fog_coordinator.core import Core
from fog_coordinator.shell.metrics_page import MetricsPages, ScrapeRequest, ScrapeResult
from fog_testkit.fleets.tls import TlsFleet
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from foglearn.job_polling import full_status

JOB: Final[dict[str, Any]] = {
    "method": {"name": "fedavg", "local_steps": 5},
    "model": {"name": "mlp", "hidden": [256]},
    "data": {"name": "digits"},
    "train": {"rounds": 100_000, "batch_size": 32, "lr": 0.01},
    "evaluation": {"where": "none"},
}

# -- scrape --------------------------------------------------------------------------------


def scrape(nodes: int = 1000, times: int = 15) -> dict[str, Any]:
    """Return the seconds from a request for /metrics to its last byte, over loopback and with an empty cache.

    Each node has 20 time series.
    """
    core = Core("bench")
    core.on_connected(1.0)
    gauges = {name: 0.123456789 for name in NODE_GAUGES}
    counters = {
        "ctl_sent_bytes": 123456.0,
        "ctl_received_bytes": 654321.0,
        "data_sent_bytes": 1e9,
        "data_received_bytes": 1e9,
    }
    counters |= {joules_counter("measured", use): 123.456 for use in ENERGY_USES}
    for number in range(nodes):
        core.on_announce(2.0, Announce(f"node-{number}", "n", Profile("edge", "home", torch=True)))

    def report(now: float) -> None:
        for number in range(nodes):
            core.on_heartbeat(
                now,
                Heartbeat(
                    f"node-{number}", "n", uptime_s=now, gauges=gauges, counters=counters, energy_j={"measured": 1234.5}
                ),
            )

    exporter = MetricsExporter(core)
    seconds = []
    size = 0
    series = 0

    def answer_scrape(request: ScrapeRequest) -> None:
        request.answer(ScrapeResult(exporter.collect(4.0, connected=True, rejected={}), ()))

    for repeat in range(times):
        report(3.0 + repeat / 100)
        core.fleet_state.persist_counters()
        pages = MetricsPages(answer_scrape).serve("127.0.0.1", 0)  # a new server has an empty cache
        try:
            started_at = time.perf_counter()
            with urllib.request.urlopen(f"http://127.0.0.1:{pages.port}/metrics") as answer:
                text = answer.read()
            seconds.append(time.perf_counter() - started_at)
        finally:
            pages.close()
        size = len(text)
        series = sum(not line.startswith(b"#") for line in text.splitlines())
    return {
        "value": statistics.median(seconds),
        "max": max(seconds),
        "min": min(seconds),
        "bytes": size,
        "series": series,
        "nodes": nodes,
    }


# -- overhead ------------------------------------------------------------------------------

MAX_HALF_WIDTH: Final = 0.02
"""The confidence interval of the overhead is narrow enough when it is at most twice this wide."""
TIME_BUDGET_S: Final = 420.0
"""Comparisons beyond the minimum number are only started within this time."""
SLICE_S: Final = 1.0
"""The length of a short time slice, in which one of the two jobs runs and the other is paused."""
COMPARISONS_PER_PAIR: Final = 10
"""The number of comparisons after which a new pair of jobs is started."""
MIN_PAUSE_S: Final = 0.5
"""A round that took longer than this was paused. A round takes about 0.02 s, and a pause at least SLICE_S."""
MAX_DISCARDED_PAIRS: Final = 3
"""The number of pairs of jobs that may be unusable before the measurement gives up."""

TimeSlice = tuple[str, float]
"""Which job runs ("on" or "off", for its metrics), and for how many seconds."""


class TimeSlicedFleet:
    """A fleet whose job runs only during its time slices. In between, its workers are paused with SIGSTOP."""

    def __init__(self, fleet: LocalFleet, client: Client, url: str, scrape_every_s: float) -> None:
        """`url` is the metrics page to scrape while the job runs, or empty for none."""
        self._fleet, self._client, self._url, self._scrape_every_s = fleet, client, url, scrape_every_s
        self._job = ""
        self._workers = list[int]()
        self._since_scrape_s = 0.0
        """How long the job has run since the last scrape."""

    def start(self, name: str) -> None:
        """Submit a practically endless job, and pause it after its first rounds, which pay for imports and caches."""
        self._job = self._client.request("job.submit", spec={**JOB, "name": name})["job"]
        _wait_for_status(self._client, self._job, lambda status: status["round"] >= 5)
        self._workers = [pid for node in (CLOUD_NODE, *self._fleet.agents) for pid in self._fleet.workers_of(node)]
        self._signal(signal.SIGSTOP)

    def run_slice(self, seconds: float) -> None:
        self._signal(signal.SIGCONT)
        end = time.monotonic() + seconds
        self._since_scrape_s += seconds
        if self._url and self._since_scrape_s >= self._scrape_every_s:
            self._since_scrape_s = 0.0
            time.sleep(seconds / 2)
            _fetch(self._url)
        time.sleep(max(0.0, end - time.monotonic()))
        self._signal(signal.SIGSTOP)

    def finish(self) -> list[list[float]]:
        """Cancel the job, and return the durations of its rounds, grouped as by `split_into_slices`."""
        self._signal(signal.SIGCONT)
        self._client.request("job.cancel", job=self._job)
        _wait_for_status(self._client, self._job, lambda status: status["state"] == CANCELLED)
        ends = [float(record.wall_s) for record in full_status(self._client, self._job).history]
        return split_into_slices([after - before for before, after in pairwise(ends)])

    def _signal(self, signum: int) -> None:
        for pid in self._workers:
            os.kill(pid, signum)


def overhead(min_comparisons: int = 50, backend: str = "torch", scrape_every_s: float = 5.0) -> dict[str, Any]:
    """Measure how much metrics and energy metering add to the mean time of a round.

    The same job runs on two fleets. The fleet "on" has an energy meter, gauges and worker counters, and is scraped
    after every five seconds of running, three times as often as by the shipped Prometheus configuration. The fleet
    "off" samples and serves no metrics. It only keeps the byte counts and the transfer protocol's own counters.

    The jobs run alternately in short time slices, so that changes in the machine's speed affect both alike. One
    comparison is three slices: one job for SLICE_S, the other for twice that, and the first again. A resumed worker
    catches up on its reports, so "on" sends more of them per round than it normally would.

    Some sets of processes happen to be faster than others, so new jobs are started after COMPARISONS_PER_PAIR
    comparisons. After `min_comparisons`, the measurement goes on until the confidence interval is narrow or
    TIME_BUDGET_S has passed.

    `value` is the upper end of the 95 % confidence interval of the median slowdown, where 0.01 means 1 % slower.
    """
    with ExitStack() as stack:
        fleets: dict[str, TimeSlicedFleet] = {}
        for name in ("on", "off"):
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix=f"foglearn-bench-{name}-"))
            options = {"metrics": name == "on", "energy": {"reader": "model" if name == "on" else "none"}}
            fleet = stack.enter_context(
                TlsFleet(Path(folder), 2, backend=backend, metrics=name == "on", agent_options=options)
            )
            client = stack.enter_context(fleet.client())
            fleet.wait_for_nodes(client, 3)
            fleets[name] = TimeSlicedFleet(fleet, client, fleet.metrics_url if name == "on" else "", scrape_every_s)

        def run_pair(name: str) -> list[Comparison]:
            for side, sliced_fleet in fleets.items():
                sliced_fleet.start(f"{name}-{side}")
            schedule = slice_schedule(COMPARISONS_PER_PAIR)
            time.sleep(1.5 * MIN_PAUSE_S)  # a pause marks the start of the first slice
            for side, seconds in schedule:
                fleets[side].run_slice(seconds)
            slice_rounds = {side: iter(sliced_fleet.finish()) for side, sliced_fleet in fleets.items()}
            return group_comparisons([(side, next(slice_rounds[side], [])) for side, _ in schedule])

        return estimate_overhead(run_pair, min_comparisons)


Comparison = dict[str, list[float]]
"""The durations of the rounds in one comparison, under the keys "on" and "off"."""


def slice_schedule(comparisons: int) -> list[TimeSlice]:
    """Return three slices per comparison: off, on, off, then on, off, on. The middle one is twice as long."""
    schedule: list[TimeSlice] = []
    for number in range(comparisons):
        outer, inner = ("on", "off") if number % 2 else ("off", "on")
        schedule += [(outer, SLICE_S), (inner, 2 * SLICE_S), (outer, SLICE_S)]
    return schedule


def split_into_slices(seconds: list[float]) -> list[list[float]]:
    """Group the durations of a job's consecutive rounds by the time slice in which they ran.

    A paused round marks the start of a slice. It is left out, as are the next two rounds and all before the first
    pause.
    """
    slices: list[list[float]] = []
    for duration_s in seconds:
        if duration_s > MIN_PAUSE_S:
            slices.append([])
        elif slices:
            slices[-1].append(duration_s)
    return [durations[2:] for durations in slices]


def group_comparisons(slice_rounds: list[tuple[str, list[float]]]) -> list[Comparison]:
    """Make a comparison of every three slices, each given as ("on" or "off", the durations of its rounds).

    Return none at all if a slice has no rounds. Then a slow round was taken for a pause, or a fleet stood still.
    """
    if not all(rounds for _, rounds in slice_rounds):
        return []
    triples = zip(*[iter(slice_rounds)] * 3, strict=True)
    return [{outer: first + last, inner: middle} for (outer, first), (inner, middle), (_, last) in triples]


def estimate_overhead(
    run_pair: Callable[[str], list[Comparison]], min_comparisons: int, clock: Callable[[], float] = time.monotonic
) -> dict[str, Any]:
    """Run pairs of jobs until there are enough comparisons, and return the result that `overhead` describes.

    `run_pair` takes a name for the pair and returns its comparisons, or none if they are unusable.
    """
    changes: list[float] = []
    seconds: dict[str, list[float]] = {"on": [], "off": []}
    deadline = clock() + TIME_BUDGET_S
    pair_count = 0
    discarded = 0
    while len(changes) < min_comparisons or not (is_interval_narrow(changes) or clock() >= deadline):
        comparisons = run_pair(f"race-{pair_count}")
        pair_count += 1
        if not comparisons:
            discarded += 1
        if discarded > MAX_DISCARDED_PAIRS:
            raise SystemExit(
                f"bench: {discarded} of {pair_count} pairs of jobs could not be told apart by their pauses; "
                "is the machine busy?"
            )
        for comparison in comparisons:
            means = {side: statistics.mean(rounds) for side, rounds in comparison.items()}
            changes.append(math.log(means["on"] / means["off"]))
            for side, mean in means.items():
                seconds[side].append(mean)
    low, high = median_interval(changes)
    return {
        "value": math.expm1(high),
        "median": math.expm1(statistics.median(changes)),
        "lower": math.expm1(low),
        "mean": math.expm1(statistics.mean(changes)),
        "comparisons": len(changes),
        "jobs": pair_count,
        "discarded": discarded,
        "on_s": statistics.median(seconds["on"]),
        "off_s": statistics.median(seconds["off"]),
        "changes": [round(math.expm1(change), 4) for change in changes],
    }


def is_interval_narrow(changes: list[float]) -> bool:
    low, high = median_interval(changes)
    return high - low <= 2 * MAX_HALF_WIDTH


def median_interval(values: list[float]) -> tuple[float, float]:
    """Return a distribution-free confidence interval of at least 95 % for the median of six or more values.

    Its ends are order statistics, whose ranks follow from the binomial distribution.
    """
    n, ordered = len(values), sorted(values)
    tail_probability, k = 0.0, 0
    while tail_probability + math.comb(n, k) / 2**n <= 0.025:
        tail_probability += math.comb(n, k) / 2**n
        k += 1
    return ordered[k - 1], ordered[n - k]


def _wait_for_status(
    client: Client, job: str, condition: Callable[[dict[str, Any]], bool], timeout_s: float = 300.0
) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition(status := client.request("job.status", job=job)):
        if status["state"] in ENDED_STATES or time.monotonic() > deadline:
            raise SystemExit(f"bench: {job} is {status['state']}: {status['why'] or status['line']}")
        time.sleep(0.1)


def _fetch(url: str) -> None:
    with urllib.request.urlopen(url, timeout=30) as answer:
        answer.read()


# -- bytes ---------------------------------------------------------------------------------

SYS_INTERVAL_S: Final = 2
SYS_TOPICS: Final = {"received": "$SYS/broker/publish/bytes/received", "sent": "$SYS/broker/publish/bytes/sent"}


def byte_counters(rounds: int = 20, backend: str = "torch") -> dict[str, Any]:
    """Run a job, and compare foglearn's byte counters with those that mosquitto publishes under $SYS.

    What the nodes send, the broker receives, and vice versa. `value` is the larger of the two relative differences.
    """
    with tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder:
        lines = f"sys_interval {SYS_INTERVAL_S}"
        with (
            TlsFleet(Path(folder), 3, backend=backend, broker_lines=lines) as fleet,
            fleet.client() as client,
        ):
            fleet.wait_for_nodes(client, 4)
            spec = {
                **JOB,
                "name": "bytes",
                "model": {"name": "mlp", "hidden": [512, 512]},
                "train": {**JOB["train"], "rounds": rounds},
            }
            job = client.request("job.submit", spec=spec)["job"]
            _wait_for_status(client, job, lambda status: status["state"] == "finished")
            our_counts = _wait_until_stable(lambda: _scraped_byte_counts(fleet.metrics_url))
            broker_counts = _broker_byte_counts(fleet)
    counts = {
        "received": {"ours": our_counts["sent"], "mosquitto": broker_counts["received"]},
        "sent": {"ours": our_counts["received"], "mosquitto": broker_counts["sent"]},
    }
    errors = {name: abs(pair["ours"] / pair["mosquitto"] - 1.0) for name, pair in counts.items()}
    return {"value": max(errors.values()), "errors": errors, **counts}


def _scraped_byte_counts(url: str) -> dict[str, float]:
    """Return the payload bytes that coordinator, agents and workers have sent and received in total."""
    with urllib.request.urlopen(url, timeout=30) as answer:
        text = answer.read().decode()
    names = ("fog_job_bytes_total{", "fog_node_bytes_total{", "fog_coordinator_bytes_total{")
    total = {"sent": 0.0, "received": 0.0}
    for line in text.splitlines():
        for direction in total:
            # A node's bytes with plane="data" are those of its jobs, which the jobs' series already count.
            if line.startswith(names) and f'direction="{direction}"' in line and 'plane="data"' not in line:
                total[direction] += float(line.rpartition(" ")[2])
    return total


def _wait_until_stable(read_counts: Callable[[], dict[str, float]], timeout_s: float = 20.0) -> dict[str, float]:
    """Return the counts once they have almost stopped changing.

    The workers' last reports arrive after the last round. From then on there are only heartbeats, which are small.
    """
    before = read_counts()
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        time.sleep(2.5)
        after = read_counts()
        if all(abs(after[name] - before[name]) < 0.001 * before[name] for name in before):
            return after
        before = after
    return before


def _broker_byte_counts(fleet: TlsFleet) -> dict[str, float]:
    """Return mosquitto's byte counters, after waiting for it to publish them anew."""
    events: list[BusEvent] = []
    ready = threading.Event()

    def on_event(event: BusEvent) -> None:
        events.append(event)
        if isinstance(event, Connected):
            ready.set()

    bus = MqttBus(admit_observer(fleet), "bench-sys", on_event)
    bus.subscribe(*SYS_TOPICS.values())
    bus.start()
    try:
        ready.wait(10)
        time.sleep(SYS_INTERVAL_S * 1.5)  # the first values are retained ones from the previous interval
    finally:
        bus.close()
    last = {event.topic: float(event.payload) for event in events if isinstance(event, Received)}
    return {name: last[topic] for name, topic in SYS_TOPICS.items()}


# -- idle ----------------------------------------------------------------------------------


def idle_writes(seconds: int = 120, scrape_s: int = 15) -> dict[str, Any]:
    """Return the GB per day that the coordinator writes while no job runs. The temporary folder must be on a disk."""
    with tempfile.TemporaryDirectory() as folder, TlsFleet(Path(folder), 3, backend="standin") as fleet:
        time.sleep(scrape_s)  # the nodes announce themselves
        coordinator = psutil.Process(fleet.processes["coordinator"].pid)
        before = coordinator.io_counters().write_bytes
        for _ in range(seconds // scrape_s):
            with urllib.request.urlopen(fleet.metrics_url) as answer:
                answer.read()
            time.sleep(scrape_s)
        written = coordinator.io_counters().write_bytes - before
    return {"value": written / seconds * 86_400 / 1e9, "written_bytes": written, "seconds": seconds}


MEASUREMENTS: Final[dict[str, tuple[str, Callable[[], dict[str, Any]]]]] = {
    "scrape": ("scrape_s", scrape),
    "overhead": ("metrics_overhead", overhead),
    "bytes": ("byte_error", byte_counters),
    "idle": ("idle_written_gb", idle_writes),
}
"""Maps a name on the command line to (the result's name, the function that measures it)."""


def measure() -> dict[str, dict[str, Any]]:
    """Return all results by name."""
    return {name: measurement() for name, measurement in MEASUREMENTS.values()}


if __name__ == "__main__":
    for chosen in sys.argv[1:] or MEASUREMENTS:
        name, measurement = MEASUREMENTS[chosen]
        sys.stdout.write(json.dumps({name: measurement()}, indent=1) + "\n")
