"""Measures how much longer a node behind a 100 kB/s link takes to answer than the others. Run it on an idle machine.

    python -m bench.slow_link [--steps N] [--rounds N] [--up CODEC ...]

A FedAvg job runs on a fleet of real processes, once for each codec of the updates. With `auto`, the server chooses the
codecs. A listener at the broker takes the time from the server's call, the message that opens a round, to the last
chunk of the node's update. That covers the link in both directions, the training and the node's checkpoint.

The exit code is 1 if, with `auto`, the slow node takes more than 1.3 times as long as the others.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any, Final

import msgspec
import yaml

from bench.rounds import run
from fog_common.bus.base import BusEvent, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.transfer import frames
from fog_common.wire import topics
from fogctl.show.output import format_table, write_line
from foglearn.demo.bad_network import Proxy
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet

NODES: Final = 4
RATE_BYTES_S: Final = 100_000.0
MAX_SLOWDOWN: Final = 1.3
WARMUP_ROUNDS: Final = 5
"""The number of initial rounds that do not count."""


class ResponseTimer:
    """Records, by (node, round), when the server's call and the end of the node's update pass the broker.

    A message travels as an offer, which holds its body, followed by chunks of its tensors.
    """

    def __init__(self, nodes: list[str]) -> None:
        self.nodes = nodes
        self.called_at: dict[tuple[str, int], float] = {}
        self.answered_at: dict[tuple[str, int], float] = {}
        self.round_by_sender: dict[str, int] = {}
        """The round of each node's latest update, to which its following chunks belong."""

    def __call__(self, event: BusEvent) -> None:
        if not isinstance(event, Received):
            return
        route = topics.parse(event.topic)
        if not route.kind.startswith(topics.BULK):  # not a message between a job's tasks
            return
        now = time.monotonic()
        if event.payload[0] == frames.CHUNK_MAGIC:
            if route.target == CLOUD_NODE and route.sender in self.round_by_sender:
                self.answered_at[route.sender, self.round_by_sender[route.sender]] = now
        elif isinstance(offer := frames.decode(event.payload, len(event.payload)), frames.Offer) and offer.body:
            # "C" and "U" are the compressed forms of the call ("Round") and of the update.
            match msgspec.msgpack.decode(offer.body):
                case {"type": "C", "n": round_number} | {"type": "Round", "number": round_number}:
                    for node in self.nodes if route.plane == "cast" else [route.target]:
                        self.called_at.setdefault((node, round_number), now)
                case {"type": "U", "n": round_number} | {"type": "U" | "Update", "round": round_number}:
                    self.round_by_sender[route.sender] = round_number
                    self.answered_at.setdefault((route.sender, round_number), now)

    def seconds(self, nodes: list[str]) -> float:
        """Return the median response time of these nodes, over the rounds after the warm-up."""
        return median(
            answered_at - self.called_at[node, round_number]
            for (node, round_number), answered_at in self.answered_at.items()
            if node in nodes and round_number > WARMUP_ROUNDS
        )


def measure(up: Any, steps: int, rounds: int, slow_node: str) -> tuple[float, float, float, str]:
    """Run the job with `up` as the codec of its updates.

    Return the response time of the slow node, that of the others, the seconds of a round, and the last note that the
    server showed in the job's status.
    """
    spec = {
        "name": "slow-link",
        "method": {"name": "fedavg", "local_steps": steps},
        "model": {"name": "mlp", "hidden": [1356]},  # 101 710 parameters
        "data": {"name": "digits"},
        "train": {"rounds": rounds, "batch_size": 32, "lr": 0.01},
        "compression": {"up": up},
        "evaluation": {"where": "none"},
    }
    with (
        tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder,
        Proxy() as proxy,
        LocalFleet(Path(folder), NODES, start_agents=False) as fleet,
    ):
        broker = fleet.broker_config
        notes = [""]
        link = proxy.link(slow_node, broker.host, broker.port)
        link.shape(rate_bytes_s=RATE_BYTES_S)
        for node in (CLOUD_NODE, *fleet.agents):
            if node == slow_node:
                fleet.start_agent(node, broker={"host": broker.host, "port": link.port})
            else:
                fleet.start_agent(node)
        timer = ResponseTimer(fleet.agents)
        bus = MqttBus(broker, "bench-clock", timer)
        bus.subscribe(f"{topics.PREFIX}/{fleet.fleet}/#", qos=0)
        bus.start()
        try:
            with fleet.client(60.0) as client:

                def collect_notes() -> dict[str, Any]:
                    notes.extend(
                        task["note"] for task in client.request("job.status", job=spec["name"])["tasks"] if task["note"]
                    )
                    return {}

                fleet.wait_for_nodes(client, NODES + 1)
                _, status = run(fleet, client, spec, 900.0, collect_notes)
                closed_at = [record["wall_s"] for record in status["history"]]
        finally:
            bus.close()
    others = [node for node in fleet.agents if node != slow_node]
    return (
        timer.seconds([slow_node]),
        timer.seconds(others),
        (closed_at[-1] - closed_at[WARMUP_ROUNDS - 1]) / (rounds - WARMUP_ROUNDS),
        notes[-1],
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=400, help="local steps of a round")
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--slow", default=f"agent-{NODES}", help="the node behind the slow link")
    parser.add_argument("--up", nargs="+", default=["auto", "{quantize: 4}"], metavar="CODEC", help="as in a job file")
    args = parser.parse_args()
    results = {up: measure(yaml.safe_load(up), args.steps, args.rounds, args.slow) for up in args.up}
    rows = [
        (up, f"{slow:.3f}", f"{others:.3f}", f"{slow / others:.2f}", f"{round_s:.3f}")
        for up, (slow, others, round_s, _) in results.items()
    ]
    for line in (
        *format_table(("up", "slow node, s", "others, s", "ratio", "a round, s"), rows),
        *(note for *_, note in results.values() if note),
    ):
        write_line(line)
    if "auto" not in results:
        return 0
    slow_s, others_s, _, _ = results["auto"]
    return int(slow_s > MAX_SLOWDOWN * others_s)


if __name__ == "__main__":
    sys.exit(main())
