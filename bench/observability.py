"""What it costs to be seen, and whether what is shown is true: time of a scrape, overhead of metrics and energy, bytes against the broker's.

    python -m bench.observability [scrape] [overhead] [bytes] [idle]

Every function returns {"value": …, and its parts}, as the other figures of the bench do.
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

from fog_common.bus.base import BusEvent, Connected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.telemetry.metrics import ENERGY_USES, NODE_GAUGES, joules_counter
from fog_common.wire.api.states import CANCELLED, ENDED_STATES
from fog_common.wire.control.messages import Announce, Heartbeat, Profile
from fog_coordinator.api.prometheus import MetricsExporter
from fog_coordinator.core import Core
from fog_coordinator.shell.metrics_page import MetricsPages, ScrapeRequest, ScrapeResult
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from foglearn.job_polling import full_status

BOUNDS: Final[dict[str, tuple[str, float, str]]] = {
    "scrape_s": ("at most", 0.3, "scrape of 1 000 nodes x 20 series, over HTTP"),
    "metrics_overhead": (
        "at most",
        0.05,
        "change of a round's time by metrics and energy, upper end of the 95 % interval",
    ),
    "byte_error": ("at most", 0.02, "our byte counters / those of mosquitto's $SYS - 1"),
    "idle_written_gb": ("at most", 0.3, "GB a day that an idle coordinator of four nodes writes while it is scraped"),
}
JOB: Final[dict[str, Any]] = {
    "method": {"name": "fedavg", "local_steps": 5},
    "model": {"name": "mlp", "hidden": [256]},
    "data": {"name": "digits"},
    "train": {"rounds": 100_000, "batch_size": 32, "lr": 0.01},
    "evaluation": {"where": "none"},
}

# -- scrape --------------------------------------------------------------------------------


def scrape(nodes: int = 1000, times: int = 15) -> dict[str, Any]:
    """Seconds from the request to the last byte of /metrics, over loopback, nothing cached. 20 series of each node."""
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
    seconds, size, series = [], 0, 0

    def answer_scrape(request: ScrapeRequest) -> None:
        request.answer(ScrapeResult(exporter.collect(4.0, connected=True, rejected={}), ()))

    for repeat in range(times):
        report(3.0 + repeat / 100)
        core.persist_counters()
        pages = MetricsPages(answer_scrape).serve("127.0.0.1", 0)  # each with its own empty cache
        try:
            started_at = time.perf_counter()
            with urllib.request.urlopen(f"http://127.0.0.1:{pages.port}/metrics") as answer:
                text = answer.read()
            seconds.append(time.perf_counter() - started_at)
        finally:
            pages.close()
        size, series = len(text), sum(not line.startswith(b"#") for line in text.splitlines())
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
TIME_BUDGET_S: Final = 420.0
"""More comparisons than the least are made until then."""
SLICE_S: Final = 1.0
COMPARISONS_PER_PAIR: Final = 10
"""Comparisons that one pair of jobs gives."""
MIN_PAUSE_S: Final = 0.5
"""A round that took longer was stopped in the middle. A round takes about 0.02 s, a pause at least SLICE_S."""
MAX_DISCARDED_PAIRS: Final = 3
"""Pairs of jobs that may be unusable."""

TimeSlice = tuple[str, float]
"""Which of the two jobs runs, and for how many seconds."""


class TimeSlicedFleet:
    """A fleet whose job runs only when it has its turn: else its workers are stopped (SIGSTOP)."""

    def __init__(self, fleet: LocalFleet, client: Client, url: str, scrape_every_s: float) -> None:
        """url: read while it runs."""
        self._fleet, self._client, self._url, self._scrape_every_s = fleet, client, url, scrape_every_s
        self._job, self._workers = "", list[int]()
        self._since_scrape_s = 0.0
        """For how long it has run since the pages were read."""

    def start(self, name: str) -> None:
        """A job that has no end of its own, stopped once its first rounds (imports, caches) are done."""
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
        """Ends the job. Seconds of the rounds of each turn, but for the first two and the one that was stopped."""
        self._signal(signal.SIGCONT)
        self._client.request("job.cancel", job=self._job)
        _wait_for_status(self._client, self._job, lambda status: status["state"] == CANCELLED)
        ends = [float(record.wall_s) for record in full_status(self._client, self._job).history]
        return split_into_slices([after - before for before, after in pairwise(ends)])

    def _signal(self, signum: int) -> None:
        for pid in self._workers:
            os.kill(pid, signum)


def overhead(min_comparisons: int = 50, backend: str = "torch", scrape_every_s: float = 5.0) -> dict[str, Any]:
    """The same job on two fleets, second by second in turn: what energy and metrics add to the mean time of a round.

    on: energy meter, gauges, counters of workers, and a reader of /metrics after every five seconds in which its job runs (three times as
    often as the shipped Prometheus). off: agents with `metrics: off` and a coordinator without pages: nothing is sampled, workers neither measure nor
    report counters and gauges; what stays is that bytes are counted by plane, and the transfer's own tallies. Both jobs live at the same
    time; whose turn it is not has its workers stopped, so that a machine whose speed changes within seconds changes both alike. A comparison
    is one of them for SLICE_S, the other for twice that, the first again; who is in the middle changes, and after BLOCKS of them the jobs do.
    A worker that is woken has reports to make up for, so `on` makes more of them per round than it would. At least `min_comparisons` comparisons
    (the processes of a job have some luck of their own: five pairs), and more until the interval is NARROW wide to each side or TIME_BUDGET_S are over.
    value: upper end of the 95 % interval of the median over comparisons of log(on / off) (0.01 = one per cent slower).
    """
    with ExitStack() as stack:
        fleets: dict[str, TimeSlicedFleet] = {}
        for name in ("on", "off"):
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix=f"foglearn-bench-{name}-"))
            options = {"metrics": name == "on", "energy": {"reader": "model" if name == "on" else "none"}}
            fleet = stack.enter_context(
                LocalFleet(
                    Path(folder), 2, broker="mosquitto", backend=backend, metrics=name == "on", agent_options=options
                )
            )
            client = stack.enter_context(fleet.client())
            fleet.wait_for_nodes(client, 3)
            fleets[name] = TimeSlicedFleet(fleet, client, fleet.metrics_url if name == "on" else "", scrape_every_s)

        def run_pair(name: str) -> list[Comparison]:
            for side, sliced_fleet in fleets.items():
                sliced_fleet.start(f"{name}-{side}")
            plan = slice_schedule(COMPARISONS_PER_PAIR)
            time.sleep(1.5 * MIN_PAUSE_S)  # the pause before the first turn
            for side, seconds in plan:
                fleets[side].run_slice(seconds)
            slice_rounds = {side: iter(sliced_fleet.finish()) for side, sliced_fleet in fleets.items()}
            return group_comparisons([(side, next(slice_rounds[side], [])) for side, _ in plan])

        return estimate_overhead(run_pair, min_comparisons)


Comparison = dict[str, list[float]]
"""Seconds of the rounds of one comparison, by `on` and `off`."""


def slice_schedule(comparisons: int) -> list[TimeSlice]:
    """off for a turn, on for two, off for one; the next comparison the other way round: they always alternate."""
    schedule: list[TimeSlice] = []
    for number in range(comparisons):
        outer, inner = ("on", "off") if number % 2 else ("off", "on")
        schedule += [(outer, SLICE_S), (inner, 2 * SLICE_S), (outer, SLICE_S)]
    return schedule


def split_into_slices(seconds: list[float]) -> list[list[float]]:
    """seconds: of all rounds, one after another -> those of each turn. What was before the first pause is no turn."""
    slices: list[list[float]] = []
    for duration_s in seconds:
        if duration_s > MIN_PAUSE_S:
            slices.append([])
        elif slices:
            slices[-1].append(duration_s)
    return [each[2:] for each in slices]


def group_comparisons(slice_rounds: list[tuple[str, list[float]]]) -> list[Comparison]:
    """Three turns are a comparison. None at all if a turn has no rounds: then some other round took as long as a pause, or a fleet stood still."""
    if not all(rounds for _, rounds in slice_rounds):
        return []
    return [
        {first[0]: first[1] + last[1], middle[0]: middle[1]}
        for first, middle, last in zip(*[iter(slice_rounds)] * 3, strict=True)
    ]


def estimate_overhead(
    run_pair: Callable[[str], list[Comparison]], min_comparisons: int, clock: Callable[[], float] = time.monotonic
) -> dict[str, Any]:
    """race: name of a pair of jobs -> their comparisons, none if they are unusable."""
    changes: list[float] = []
    seconds: dict[str, list[float]] = {"on": [], "off": []}
    deadline, pair_count, discarded = clock() + TIME_BUDGET_S, 0, 0
    while len(changes) < min_comparisons or not (is_interval_narrow(changes) or clock() >= deadline):
        comparisons = run_pair(f"race-{pair_count}")
        pair_count += 1
        discarded += not comparisons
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
    """At least 95 % interval of the median, whatever the distribution: order statistics by the binomial law. At least 6 values."""
    n, ordered = len(values), sorted(values)
    below, k = 0.0, 0
    while below + math.comb(n, k) / 2**n <= 0.025:
        below += math.comb(n, k) / 2**n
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
    """Our counters of a job on a fleet, and mosquitto's, read one interval of its after the end. What nodes send, the broker receives.

    value: the larger of both relative differences.
    """
    with tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder:
        lines = f"sys_interval {SYS_INTERVAL_S}"
        with (
            LocalFleet(Path(folder), 3, broker="mosquitto", backend=backend, broker_lines=lines) as fleet,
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
            our_counts, broker_counts = (
                _wait_until_stable(lambda: _scraped_byte_counts(fleet.metrics_url)),
                _broker_byte_counts(fleet),
            )
    counts = {
        "received": {"ours": our_counts["sent"], "mosquitto": broker_counts["received"]},
        "sent": {"ours": our_counts["received"], "mosquitto": broker_counts["sent"]},
    }
    errors = {name: abs(pair["ours"] / pair["mosquitto"] - 1.0) for name, pair in counts.items()}
    return {"value": max(errors.values()), "errors": errors, **counts}


def _scraped_byte_counts(url: str) -> dict[str, float]:
    """Payload that coordinator, agents and workers sent and received, of all planes."""
    with urllib.request.urlopen(url, timeout=30) as answer:
        text = answer.read().decode()
    names = ("fog_job_bytes_total{", "fog_node_bytes_total{", "fog_coordinator_bytes_total{")
    total = {"sent": 0.0, "received": 0.0}
    for line in text.splitlines():
        for direction in total:
            if (
                line.startswith(names) and f'direction="{direction}"' in line and 'plane="data"' not in line
            ):  # the jobs' own, by node
                total[direction] += float(line.rpartition(" ")[2])
    return total


def _wait_until_stable(read_counts: Callable[[], dict[str, float]], timeout_s: float = 20.0) -> dict[str, float]:
    """The figures once they rest: the workers' last reports come after the last round. At rest only heartbeats go on, which are small."""
    before, deadline = read_counts(), time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        time.sleep(2.5)
        after = read_counts()
        if all(abs(after[name] - before[name]) < 0.001 * before[name] for name in before):
            return after
        before = after
    return before


def _broker_byte_counts(fleet: LocalFleet) -> dict[str, float]:
    """mosquitto's own counters at the first moment, after an interval of its, when they are published again."""
    events: list[BusEvent] = []
    ready = threading.Event()

    def on_event(event: BusEvent) -> None:
        events.append(event)
        if isinstance(event, Connected):
            ready.set()

    bus = MqttBus(fleet.broker_config, "bench-sys", on_event)
    bus.subscribe(*SYS_TOPICS.values())
    bus.start()
    try:
        ready.wait(10)
        time.sleep(SYS_INTERVAL_S * 1.5)  # what comes at once is retained, of the interval before
    finally:
        bus.close()
    last = {event.topic: float(event.payload) for event in events if isinstance(event, Received)}
    return {name: last[topic] for name, topic in SYS_TOPICS.items()}


# -- idle ----------------------------------------------------------------------------------


def idle_writes(seconds: int = 120, scrape_s: int = 15) -> dict[str, Any]:
    """GB a day that the coordinator writes while no job runs. The temporary folder must be on a disk."""
    with tempfile.TemporaryDirectory() as folder, LocalFleet(Path(folder), 3, backend="standin") as fleet:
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


def measure() -> dict[str, dict[str, Any]]:
    """All figures, under the names of BARS."""
    return {name: measurement() for name, measurement in MEASUREMENTS.values()}


if __name__ == "__main__":
    for chosen in sys.argv[1:] or MEASUREMENTS:
        name, figure = MEASUREMENTS[chosen]
        sys.stdout.write(json.dumps({name: figure()}, indent=1) + "\n")
