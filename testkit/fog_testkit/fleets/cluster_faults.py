"""Injects faults into a highly available fleet while it trains and serves, and measures how fast it recovers.

The fleet has a cluster of three MQTT brokers, a database, an object store and two coordinators, of which one (the
leader) is active and the other stands by. Each scenario returns its times and counts by name. It raises AssertionError
if a round or a result was lost, or if the weights differ from those of a run without faults.
"""

from __future__ import annotations

import contextlib
import json
import signal
import sys
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from random import Random
from typing import Any, Final, TypeVar

import foglearn
from fog_common.errors import Unreachable
from fog_testkit.fleets.cluster import ClusterFleet, StandbyFleet
from fog_testkit.fleets.engines import wait_until
from foglearn.job_polling import brief_status, full_status

T = TypeVar("T")
FAULTS: Final = ("broker node", "leader killed", "leader frozen", "database", "store")


def job_file(fleet: StandbyFleet, name: str, rounds: int, seed: int = 0) -> dict[str, Any]:
    """Return a small FedAvg job that trains on all edge nodes of the fleet."""
    model = {"name": "mlp", "hidden": [32]}
    return {
        "name": name,
        "method": {"name": "fedavg"},
        "model": model,
        "nodes": {"count": len(fleet.agents)},
        "train": {"rounds": rounds},
        "seed": seed,
    }


def check_job_intact(job: foglearn.Job, file: dict[str, Any], stopped: bool = False) -> str:
    """Assert that every round has the updates of all nodes, and that the weights equal those of a local run.

    Return the digest of the weights. If the job was `stopped`, they may be those of one more round, whose evaluation
    the stop has cut short.
    """
    digest = job.result().digest
    rounds = [(record["round"], record["updates"]) for record in job.history()]
    expected_rounds = {(number + 1, file["nodes"]["count"]) for number in range(file["train"]["rounds"])}
    missing = expected_rounds ^ set(rounds)
    assert not missing, f"{job.name}: these (round, updates) differ: {sorted(missing)[:10]}"
    references = (
        foglearn.simulate(file, changes={"train.rounds": len(rounds) + extra_rounds}, local=True)
        for extra_rounds in ((1, 0) if stopped else (0,))
    )
    assert any(digest == run.result().digest for run in references), f"{job.name} has other weights than without faults"
    return digest


def check_downloads(fleet: StandbyFleet, digests: dict[str, str]) -> None:
    """Assert that each job's result can be downloaded, both from the job and from the model registry.

    `digests` maps a job's name to the digest of its result, which must be the only version of the model of that name.
    """
    with fleet.connect() as operator:
        for name, digest in digests.items():
            assert operator.job(name).result().digest == digest, name
            version = operator.models.show(name)
            assert (version.number, version.source.digest) == (1, digest), name
            assert operator.models.pull(name, fleet.folder / "pulled"), name


@contextlib.contextmanager
def poll_in_background(poll: Callable[[], T]) -> Iterator[list[T]]:
    """Call `poll` five times a second on a thread, and yield the growing list of its answers.

    Calls that raise Unreachable are skipped. Any other error is raised on leaving.
    """
    answers = list[T]()
    stop = threading.Event()

    def work() -> None:
        while not stop.wait(0.2):
            with contextlib.suppress(Unreachable):
                answers.append(poll())

    with ThreadPoolExecutor(1) as thread:
        future = thread.submit(work)
        try:
            yield answers
        finally:
            stop.set()
        future.result()


def broker_kills(fleet: ClusterFleet, count: int) -> dict[str, float]:
    """Kill the broker's nodes in turn during one job, and measure how long rounds and the job's status stall."""
    with fleet.connect() as operator, fleet.client() as client:
        job = operator.submit(job_file(fleet, "kills", 100_000))

        def advance() -> None:
            target_round = job.status().round + 50
            wait_until(lambda: job.status().round > target_round, "further rounds")

        advance()
        with poll_in_background(lambda: (brief_status(client, job.name).round, time.monotonic())) as polls:
            for number in range(count):
                fleet.nodes[number % len(fleet.nodes)].kill()
                advance()
                fleet.restore()
        job.stop()
        closed_at = {record.round: record.wall_s for record in full_status(client, job.name).history}
        check_job_intact(job, job_file(fleet, "kills", max(closed_at)), stopped=True)
    # Rounds are stamped in job time. The freshest poll gives the offset between that and this process's clock.
    clock_offset = min(
        polled_at - closed_at[reported_round] for reported_round, polled_at in polls if reported_round in closed_at
    )
    return {
        "kills": count,
        "rounds": len(closed_at),
        "longest time between rounds, s": max(later - earlier for earlier, later in pairwise(closed_at.values())),
        "oldest round in the status, s": max(
            next_polled_at - clock_offset - closed_at[reported_round]
            for (reported_round, _), (_, next_polled_at) in pairwise(polls)
        ),
    }


def takeovers(fleet: ClusterFleet, count: int) -> dict[str, float]:
    """Kill the leader right after a job ends, and measure the time until the standby has sent that job's result.

    The results of all earlier jobs must still download too.
    """
    digests = {}
    times = []
    with fleet.connect() as operator:
        for number in range(count):
            job = operator.submit(job_file(fleet, f"takeover-{number}", 3, number)).wait()
            digests[job.name] = job.result().digest
            fleet.kill(fleet.leader)
            times.append(wait_until(job.result, "the result from the standby"))
            check_downloads(fleet, digests)
            fleet.restore()
    return {"takeovers": count, "slowest takeover, s": max(times)}


def schedules(fleet: ClusterFleet, count: int, first: int = 0) -> dict[str, float]:
    """Run `count` jobs, each with one to three overlapping faults, while a served model is queried throughout.

    A schedule is one such job. Its faults and their times follow from its seed, and the seeds count up from `first`.
    """
    digests = {}
    fault_counts = Counter[str]()
    with fleet.connect() as operator:
        operator.submit(job_file(fleet, "served", 3)).wait()
        service = operator.serve("served").wait()
        serving = service.status().serving
        assert serving is not None
        url = next(f"{node.url.partition('/v2')[0]}/v2/models/served/infer" for node in serving.nodes if node.url)
        with poll_in_background(lambda: _infer(url)) as answers:
            for seed in range(first, first + count):
                rng = Random(seed)
                faults = rng.sample(FAULTS, rng.randint(1, 3))
                file = job_file(fleet, f"schedule-{seed}", rng.randint(30, 150), seed)
                sys.stderr.write(f"schedule {seed}: {', '.join(faults)}\n")
                leader = fleet.leader
                job = operator.submit(file)
                for fault in faults:
                    time.sleep(rng.uniform(0.0, 2.5))
                    _inject(fleet, fault, leader, rng)
                time.sleep(rng.uniform(0.0, 8.0))  # may be shorter or longer than the leader's lease
                if leader in fleet.processes:
                    fleet.processes[leader].send_signal(signal.SIGCONT)
                fleet.restore()
                digests[job.name] = check_job_intact(job.wait(timeout=120), file)
                fleet.check_alive()
                fault_counts.update(faults)
        service.stop()
    check_downloads(fleet, digests)
    assert len(set(answers)) == 1, "the served model has given different answers"
    return {"schedules": count, **fault_counts, "requests, all answered": len(answers)}


def _inject(fleet: ClusterFleet, fault: str, leader: str, rng: Random) -> None:
    if not fault.startswith("leader"):
        servers = {"broker node": rng.choice(fleet.nodes), "database": fleet.database, "store": fleet.store}
        servers[fault].kill()
    elif fault == "leader killed":
        fleet.kill(leader)
    elif leader in fleet.processes:
        fleet.processes[leader].send_signal(signal.SIGSTOP)


def _infer(url: str) -> str:
    tensor = {"name": "input", "shape": [1, 1, 8, 8], "datatype": "FP32", "data": [0.5] * 64}
    body = json.dumps({"inputs": [tensor]}).encode()
    request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=30) as answer:
        return repr(json.load(answer)["outputs"])
