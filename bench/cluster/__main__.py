"""Measures the fault tolerance and the costs of a RabbitMQ cluster with a standby coordinator, on this machine.

    python -m bench.cluster [PART=COUNT ...]

Each part gets a new fleet. COUNT is the number of:

- `kills`: broker nodes that are killed while a job runs.
- `takeovers`: times that the standby coordinator has to take over.
- `handovers`: times that the leader alone loses the broker.
- `partitions`: partitions between the broker's nodes while a job runs.
- `schedules`: seeded sequences of faults.
- `revocations`: nodes whose access is revoked, timed until the broker disconnects them.
- `gigabytes`: GB that are sent through the brokers, to measure their CPU time.
- `agents`: stand-in agents that connect and send heartbeats.

The exit code is 1 if a result exceeds its bound.
"""

from __future__ import annotations

import argparse
import logging
import sys
from collections.abc import Callable
from functools import partial
from typing import Final

from bench.cluster import costs, outages, private_network
from fog_testkit.fleets import cluster_faults
from fog_testkit.fleets.cluster import ClusterFleet, cluster_fleet

DEFAULT_PARTS: Final = (
    "kills=20",
    "takeovers=10",
    "handovers=6",
    "partitions=6",
    "revocations=10",
    "gigabytes=2",
    "agents=1000",
    "agents=5000",
    "schedules=100",
)
UPPER_BOUNDS: Final = {
    "longest time between rounds, s": 5,
    "oldest round in the status, s": 10,
    "slowest takeover, s": 10,
    "slowest revocation, s": 5,
}


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.cluster", description="Faults and costs of a broker cluster with a standby coordinator."
    )
    parser.add_argument(
        "parts", nargs="*", default=DEFAULT_PARTS, metavar="PART=COUNT", help=f"default: {' '.join(DEFAULT_PARTS)}"
    )
    parser.add_argument("--first", type=int, default=0, help="seed of the first schedule")
    options = parser.parse_args()
    missed = False
    parts: dict[str, Callable[[ClusterFleet, int], dict[str, float]]] = {
        "kills": cluster_faults.broker_kills,
        "takeovers": cluster_faults.takeovers,
        "schedules": partial(cluster_faults.schedules, first=options.first),
        "revocations": costs.revocations,
        "gigabytes": costs.broker_cpu,
    }
    parts_that_drop_packets = {"handovers": outages.handovers, "partitions": outages.partitions}
    logging.disable(logging.ERROR)
    for text in options.parts:
        name, _, count = text.partition("=")
        if name not in (*parts, *parts_that_drop_packets, "agents") or not count.isdecimal() or not int(count):
            parser.error(f"{text}: expected one of {' '.join(DEFAULT_PARTS)}, with any count")
        if name == "agents":
            metrics = costs.many_agents(int(count))
        elif name in parts_that_drop_packets:
            metrics = private_network.run(parts_that_drop_packets[name], int(count))
        else:
            with cluster_fleet(3) as fleet:
                metrics = parts[name](fleet, int(count))
        bounds = UPPER_BOUNDS | ({"all online, s": 30} if int(count) <= 1000 else {})
        for metric, value in metrics.items():
            remark = ""
            if metric in bounds and value > bounds[metric]:
                missed = True
                remark = f"  MISSED: at most {bounds[metric]}"
            sys.stdout.write(f"{text:16}{metric:46}{round(value, 2):>10g}{remark}\n")
        sys.stdout.flush()
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())
