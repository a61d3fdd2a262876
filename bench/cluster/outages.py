"""Cuts the links of a highly available fleet, and blocks its broker, while every process keeps running.

The scenarios that drop packets must be started with `private_network.run`. Each scenario returns its times and counts
by name, and raises AssertionError if a job has lost a round.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from itertools import cycle, islice, permutations
from typing import Final

import psutil

import foglearn
from bench.cluster import private_network, relay
from fog_testkit.fleets.cluster import COORDINATORS, ClusterFleet
from fog_testkit.fleets.cluster_faults import check_job_intact, job_file
from fog_testkit.fleets.engines import PREFIX, TIMEOUT_S, ServerProcess, is_listening, wait_until

PARTITIONS: Final = ("leader in the minority", "leader in the majority", "one link")


def partitions(fleet: ClusterFleet, count: int) -> dict[str, float]:
    """Partition the broker's nodes during one job, while the clients still reach all three, and heal them again.

    It measures the time until the job's status shows further rounds with the partition still in place.
    """
    times: dict[str, float] = {}

    def record(name: str, seconds: float) -> None:
        sys.stderr.write(f"{name}: {seconds:.1f} s\n")
        times[f"{name}, s"] = max(seconds, times.get(f"{name}, s", 0.0))

    def is_serving(host: str) -> bool:
        try:
            return is_listening(host, fleet.broker_config.port)
        except OSError:
            return False

    with fleet.connect() as operator:
        job = operator.submit(job_file(fleet, "partitions", 100_000))
        wait_for_rounds(job)
        for kind in islice(cycle(PARTITIONS), count):
            links = _links_to_cut(fleet, kind)
            with private_network.dropping(*(f"from {source} to {target}" for source, target in links)):
                noticed_s = wait_until(lambda: not all(map(is_serving, fleet.hosts)), "a node that gives way")
                record("until a node gives way", noticed_s)
                record(kind, noticed_s + wait_for_rounds(job))
                wait_until(lambda: fleet.ping().nodes_online == len(fleet.agents) + 1, "all nodes")
                assert sum(map(is_serving, fleet.hosts)) == 2
            record("back after healing", wait_until(lambda: all(map(is_serving, fleet.hosts)), "all broker nodes"))
            wait_for_rounds(job)
        rounds = stop_and_check(fleet, job)
    return {"partitions": count, **rounds, **times}


def _links_to_cut(fleet: ClusterFleet, kind: str) -> list[tuple[str, str]]:
    """Return the pairs of hosts to separate, in both directions.

    They involve the broker node to which the leader is connected, or the busiest of the others.
    """
    leader_host = _broker_hosts(fleet, fleet.leader)[0]
    clients = Counter(host for name in fleet.processes for host in _broker_hosts(fleet, name))
    other_host = max((host for host in fleet.hosts if host != leader_host), key=clients.__getitem__)
    if kind == "one link":
        return list(permutations((leader_host, other_host)))
    isolated_host = leader_host if kind == "leader in the minority" else other_host
    return [link for link in permutations(fleet.hosts, 2) if isolated_host in link]


def _broker_hosts(fleet: ClusterFleet, name: str) -> list[str]:
    """Return the broker node of each MQTT connection that a process of the fleet or its children have."""
    parent = psutil.Process(fleet.processes[name].pid)
    port = fleet.broker_config.port
    hosts = []
    for process in (parent, *parent.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            hosts += [each.raddr.ip for each in process.net_connections() if each.raddr and each.raddr.port == port]
    return hosts


def handovers(fleet: ClusterFleet, count: int) -> dict[str, float]:
    """Cut the leader alone from the broker during one job, and measure the time until the standby answers.

    Its connections are in turn closed, and left open with their packets dropped.
    """
    times: dict[str, float] = {}
    with relay.relays(fleet) as relays, fleet.connect() as operator:
        job = operator.submit(job_file(fleet, "handovers", 100_000))
        for kind in islice(cycle(("closed", "silent")), count):
            wait_for_rounds(job)
            leader = fleet.leader
            (standby,) = set(COORDINATORS) - {leader}
            with contextlib.ExitStack() as outage:
                for each in relays[leader]:
                    if kind == "closed":
                        each.cut()
                        outage.callback(each.mend)
                    else:
                        outage.enter_context(private_network.dropping(f"dport {each.port}", f"sport {each.port}"))
                seconds = wait_until(
                    lambda standby=standby: fleet.state(standby) == "ready\n" and fleet.ping(),  # type: ignore[misc]
                    "an answer from the standby",
                )
                wait_for_rounds(job)
            name = f"slowest handover, link {kind}, s"
            times[name] = max(seconds, times.get(name, 0.0))
            fleet.restore()
        rounds = stop_and_check(fleet, job)
    return {"handovers": count, **rounds, **times}


@contextlib.contextmanager
def alarm(node: ServerProcess, resource: str) -> Iterator[None]:
    """Raise a "disk" or "memory" alarm on a RabbitMQ node, by setting a limit that it cannot meet."""
    setter, strict, normal = {
        "disk": ("rabbit_disk_monitor, set_disk_free_limit", 10**18, 50 * 10**6),
        "memory": ("vm_memory_monitor, set_vm_memory_high_watermark", "{absolute, 1000000}", 0.6),
    }[resource]
    _call(node, f"{setter}, [{strict}]")
    try:
        yield
    finally:
        _call(node, f"{setter}, [{normal}]")


def _call(node: ServerProcess, call: str) -> None:
    """Call "MODULE, FUNCTION, [ARGUMENTS]" on a RabbitMQ node. rabbitmqctl would do the same, but is slow to start."""
    name = (node.folder / "rabbitmq-env.conf").read_text().partition("NODENAME=")[2].split()[0]
    flags = f"-noinput -name bench-{name} -dist_listen false -proto_dist inet_tls"
    command = [str(PREFIX / "bin/erl"), *flags.split(), "-ssl_dist_optfile", str(node.folder / "inter_node_tls.config")]
    script = f"ok = rpc:call('{name}', {call}), halt()."
    subprocess.run(
        [*command, "-eval", script],
        check=True,
        capture_output=True,
        timeout=TIMEOUT_S,
        start_new_session=True,
        **node.options,
    )


def wait_for_rounds(job: foglearn.Job) -> float:
    """Return the seconds until the job's status has shown a newer round three times.

    The first news may be of rounds that closed before a fault.
    """
    rounds = set[int]()

    def has_advanced() -> bool:
        rounds.add(job.status().round)
        return len(rounds) > 3

    return wait_until(has_advanced, "further rounds")


def stop_and_check(fleet: ClusterFleet, job: foglearn.Job) -> dict[str, float]:
    """Stop the job, assert that it has every round, and count the rounds that lack a node's update.

    A coordinator that hears nothing for `offline_after_s` takes the nodes for gone, and a round may close before all
    are back. If none did, the weights must equal those of a run without faults.
    """
    job.stop()
    history = job.history()
    assert [record["round"] for record in history] == list(range(1, len(history) + 1))
    short_rounds = sum(record["updates"] < len(fleet.agents) for record in history)
    if not short_rounds:
        check_job_intact(job, job_file(fleet, job.name, len(history)), stopped=True)
    fleet.check_alive()
    return {"rounds": len(history), "rounds that lack an update": short_rounds}
