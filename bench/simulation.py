"""Measures how well the simulator predicts a fleet of real processes, which has TLS. Both jobs are sealed.

The job of examples/digits.yaml runs live three times. The first run calibrates the simulator's models of nodes and
links, from the times of ops (named tensor computations), of checkpoints and of a round trip to the broker. A constant
overhead per op is then fitted to the round times of the first and the last run.

The simulated job must predict the round time of the middle run, and give the same weights bit for bit. Its bytes must
equal those of the first run, except for acknowledgements: whether two of them share a message depends on microseconds.
"""

from __future__ import annotations

import itertools
import statistics
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import OpCosts, torch_backend
from fog_sim.links import Fleet, LinkModel, NodeModel
from fog_sim.world import Simulation
from fog_testkit.fleets.tls import TlsFleet
from fogctl.jobfile import read_job_spec
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet

DIGITS: Final = Path(__file__).parents[1] / "examples" / "digits.yaml"
NODES: Final = 4
ROUNDS: Final = 60
WARMUP_ROUNDS: Final = 10
TIMEOUT_S: Final = 600.0
PLANES: Final = ("up", "down", "d2d", "cast")
"""The routes by which bytes are counted: towards the cloud, away from it, device to device, and broadcast."""


def compare_with_live(rounds: int = ROUNDS) -> dict[str, dict[str, Any]]:
    """Return the simulator's errors in the weights, in the bytes and in the median round time."""
    spec = read_job_spec(DIGITS)
    spec["train"] = {**spec["train"], "rounds": rounds}
    runs, rtt_s = _run_live(spec)
    (first, op_seconds, checkpoint_seconds), (middle, _, _), (last, _, _) = runs
    model = calibrate_fleet(spec, rounds, op_seconds, checkpoint_seconds, rtt_s)
    calibrating_s = statistics.fmean([_round_s(first), _round_s(last)])
    model = with_overhead(spec, model, calibrating_s)
    simulated = _run_simulated(spec, model)
    # Only the first live job has the same name as the simulated one, and the name is part of the bytes that are sent.
    byte_differences = {plane: simulated["bytes"][plane] - first["bytes"][plane] for plane in PLANES}
    simulated_s, live_s = (_round_s(status) for status in (simulated, middle))
    return {
        "sim_weights": {"value": sum(run["digest"] != simulated["digest"] for run in (first, middle, last))},
        "sim_tensor_bytes": {"value": abs(simulated["bytes"]["ideal"] - first["bytes"]["ideal"])},
        "sim_bytes": {
            "value": sum(abs(difference) for difference in byte_differences.values()) / first["bytes"]["total"],
            **{f"live_{plane}": first["bytes"][plane] for plane in PLANES},
            **{f"apart_{plane}": byte_differences[plane] for plane in PLANES},
        },
        "sim_round": {
            "value": abs(simulated_s / live_s - 1.0),
            "simulated_s": simulated_s,
            "live_s": live_s,
            "calibrating_s": calibrating_s,
            "node_mflop_s": model.node.flops / 1e6,
            "cloud_mflop_s": model.cloud.flops / 1e6,
            "node_save_s": model.node.save_s,
            "cloud_save_s": model.cloud.save_s,
            "overhead_s": model.node.op_overhead_s,
            "one_way_s": model.link.latency_s,
            "rounds": rounds - WARMUP_ROUNDS,
        },
    }


def _run_simulated(spec: dict[str, Any], model: Fleet) -> dict[str, Any]:
    simulation = Simulation(NODES, model, torch_backend, sealed=True)
    return simulation.run(simulation.submit(spec), TIMEOUT_S)


def with_overhead(spec: dict[str, Any], model: Fleet, round_s: float) -> Fleet:
    """Return the fleet model with a constant overhead per op, chosen so that a round takes `round_s`.

    The overhead stands for all that is not modelled, such as codecs, threads, and nodes that share one machine. The
    round time is linear in it, so two simulations determine it.
    """

    def model_with(overhead_s: float) -> Fleet:
        return replace(
            model,
            node=replace(model.node, op_overhead_s=overhead_s),
            cloud=replace(model.cloud, op_overhead_s=overhead_s),
        )

    short_spec = {**spec, "train": {**spec["train"], "rounds": 2 * WARMUP_ROUNDS}}
    base_round_s = _round_s(_run_simulated(short_spec, model_with(0.0)))
    test_overhead_s = 0.01
    slope = (_round_s(_run_simulated(short_spec, model_with(test_overhead_s))) - base_round_s) / test_overhead_s
    return model_with(max(0.0, (round_s - base_round_s) / slope))


Run = tuple[dict[str, Any], dict[str, float], dict[str, float]]
"""A live run: its final status, the seconds of all nodes' ops by family, and the seconds of a checkpoint by node."""


def _run_live(spec: dict[str, Any]) -> tuple[list[Run], float]:
    """Return three runs of the job, and the seconds of a round trip through the broker."""
    with (
        tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder,
        TlsFleet(Path(folder), NODES) as fleet,
        fleet.client() as client,
    ):
        fleet.wait_for_nodes(client, NODES + 1)
        rtt_s = _round_trip(client)
        return [_run(fleet, client, spec) for _ in range(3)], rtt_s


def _run(fleet: LocalFleet, client: Client, spec: dict[str, Any]) -> Run:
    job = client.request("job.submit", spec=spec)["job"]
    deadline = time.monotonic() + TIMEOUT_S
    checkpoint_seconds: dict[str, float] = {}
    while (status := client.request("job.status", job=job))["state"] != "finished":
        if status["state"] in ("failed", "cancelled") or time.monotonic() > deadline:
            raise SystemExit(f"bench: the job did not finish: {status['state']}: {status['why'] or status['line']}")
        checkpoint_seconds |= {
            node: duration_s
            for node in (CLOUD_NODE, *fleet.agents)
            if (duration_s := _checkpoint_seconds(client, node, job))
        }
        time.sleep(0.5)
    return status, _op_seconds(fleet, job), checkpoint_seconds


def _round_trip(client: Client, times: int = 50) -> float:
    """Return the median seconds from publishing a message to receiving it back."""
    durations = []
    for _ in range(times):
        started_at = time.monotonic()
        echo_id = client.send_echo("bench")
        durations.append(client.wait_for_echo(echo_id, 5.0)[echo_id] - started_at)
    return statistics.median(durations)


def _op_seconds(fleet: LocalFleet, job: str) -> dict[str, float]:
    """Return the job's total seconds in each family of ops, such as "train", from the coordinator's metrics page."""
    with urllib.request.urlopen(fleet.metrics_url, timeout=10) as page:
        lines = page.read().decode().splitlines()
    seconds_by_family = {}
    for line in lines:
        if line.startswith("fog_job_op_seconds_total{") and f'job="{job}"' in line:
            family = line.split('op="')[1].split('"')[0]
            seconds_by_family[family] = float(line.rsplit(" ", 1)[1])
    return seconds_by_family


def calibrate_fleet(
    spec: dict[str, Any], rounds: int, seconds: dict[str, float], checkpoint_seconds: dict[str, float], rtt_s: float
) -> Fleet:
    """Return models of nodes and links that match a live run on this machine.

    `seconds` is the total time of each family of ops, and `checkpoint_seconds` the mean time of a checkpoint by node.
    """
    job = job_from(spec, "digits")
    costs = _costs(job)
    train_flops = rounds * NODES * costs.flops("train", {"steps": job.method["local_steps"]})
    cloud_flops = rounds * ((NODES + 2) * costs.flops("accumulate", {}) + costs.flops("evaluate", {}))
    node_checkpoint_s = statistics.fmean(
        [duration_s for node, duration_s in checkpoint_seconds.items() if node != CLOUD_NODE]
    )
    return Fleet(
        link=LinkModel(up_bytes_s=200e6, down_bytes_s=200e6, latency_s=rtt_s / 2),
        cloud_link=LinkModel(up_bytes_s=200e6, down_bytes_s=200e6, latency_s=rtt_s / 2),
        node=NodeModel(
            flops=train_flops / seconds["train"], op_overhead_s=0.0, save_s=node_checkpoint_s, disk_bytes_s=1e12
        ),
        cloud=NodeModel(
            flops=cloud_flops / (seconds["average"] + seconds["evaluate"]),
            op_overhead_s=0.0,
            save_s=checkpoint_seconds[CLOUD_NODE],
            disk_bytes_s=1e12,
        ),
    )


def _costs(job: JobFile) -> OpCosts:
    _, costs = torch_backend(job, {f"trainer-{slot}": slot for slot in range(NODES)}, NODES)
    return costs


def _checkpoint_seconds(client: Client, node: str, job: str) -> float | None:
    """Return the node's mean seconds to write a checkpoint, including replicas for others, or None before the first."""
    for worker in client.request("node.show", node=node)["workers"]:
        if worker["job"] == job and worker["counters"].get("saves"):
            return float(worker["counters"]["save_seconds"] / worker["counters"]["saves"])
    return None


def _round_s(status: dict[str, Any]) -> float:
    """Return the median duration of the rounds after the warm-up."""
    ends = [record["wall_s"] for record in status["history"]]
    return float(statistics.median([later - earlier for earlier, later in itertools.pairwise(ends)][WARMUP_ROUNDS:]))
