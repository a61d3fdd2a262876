"""Measures what models cost a small node, each beside a reference that runs at the same time.

    python -m bench --only node-sensors node-silence node-cameras node-still

A node is its agent with all that it has started. The parts with cameras need mediamtx and the extra `models`.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.bounds import Results
from bench.digests.trees import extract_commit
from bench.small_node import inputs, meters
from bench.small_node.fleet import NODE, OTHER_NODE, Site, running_site, sensor

BARE_LOOP: Final = "bare-loop"
OLD_COMMIT: Final = "11be9a0f7"
OLD_PACKAGES: Final = ("common", "learning", "agent", "coordinator", "sim", "api", "lab", "fogctl")
SETTLE_S: Final = 10.0
MEASURE_S: Final = 2 * inputs.CLIP_S
MAX_RATE_DIFFERENCE: Final = 0.4
"""Answers are counted from messages that come only every ten seconds, so each count may be off by a sixth."""


class Cost(NamedTuple):
    memory_mb: float
    cpu_percent: float
    """Of one core."""
    answers_per_s: float


def measure_sensors() -> Results:
    """Serve ten models on a machine each, beside the bare loop with the same ten."""
    runs = {f"pump-{number}": rows for number, rows in enumerate(inputs.normal_runs(10))}
    with running_site() as site:
        first, *others = (inputs.sensor_model(site.folder, name, {name: rows}) for name, rows in runs.items())
        site.add_node(NODE, {name: sensor(f"hall/{name}") for name in runs})
        site.replay({f"hall/{name}": rows for name, rows in runs.items()})
        site.serve(first, NODE, first.stem)
        site.wait_for_answers(1)
        time.sleep(SETTLE_S)
        results = {"node_reserved_1": _reserved_over_peak(site, NODE)}
        for model in others:
            site.serve(model, NODE, model.stem)
        command = [sys.executable, str(Path(__file__).with_name("bare_loop.py")), str(site.plant.port)]
        for name in runs:
            site.api.models.pull(name, site.folder, onnx=True)
            command += [f"hall/{name}", str(site.folder / f"{name}.v1.onnx")]
        site.prefixes[BARE_LOOP] = ("env", "OMP_NUM_THREADS=1")
        site.spawn(BARE_LOOP, command)
        site.wait_for_answers(len(runs))
        site.wait_for("answer of the bare loop", lambda: _answers(site, BARE_LOOP) >= len(runs))
        node, bare = _costs(site, NODE, BARE_LOOP)
        _require_rate(node, bare.answers_per_s)
        return results | {
            "node_reserved_10": _reserved_over_peak(site, NODE),
            "node_sensors_mb": _ratio("memory_mb", node, bare),
            "node_sensors_cpu": _ratio("cpu_percent", node, bare),
        }


def measure_silence() -> Results:
    """Let 64 sensors fall silent under two nodes. Each release trains and serves its own default model."""
    (rows,) = inputs.normal_runs(1)
    sources = {f"pump-{number}": sensor(f"hall/pump-{number}") for number in range(64)}
    with running_site() as site:
        (old_tree := site.folder / OLD_COMMIT).mkdir()
        extract_commit(OLD_COMMIT, old_tree)
        old = site.prefixes[OTHER_NODE] = ("env", "PYTHONPATH=" + ":".join(str(old_tree / p) for p in OLD_PACKAGES))
        site.add_node(NODE, sources)
        site.add_node(OTHER_NODE, sources, policy={})
        site.replay({f"hall/{name}": rows for name in sources})
        site.serve(inputs.sensor_model(site.folder, "pump", {"pump": rows}), NODE, *sources)
        site.fogctl("train", "./pump.csv", "--task", "anomalies", "--name", "old", prefix=old)
        site.fogctl("model", "push", "old.safetensors", prefix=old)
        options = ("--node", OTHER_NODE, "--source", ",".join(sources), "--events", "plant", "--hold", 2)
        site.fogctl("serve", "old", *options, prefix=old)
        site.wait_for_answers(2 * len(sources))
        site.machines = {}
        site.wait_for("silence", lambda: all(status["state"] == "silent" for status in site.statuses().values()))
        return {"node_silence_cpu": _ratio("cpu_percent", *_costs(site, NODE, OTHER_NODE))}


def measure_cameras() -> Results:
    """Serve two classifiers on one node and one on another.

    They take one frame a second. At the default rate a core may be full, which would hide the second model's cost.
    """
    first, second = inputs.photo_model(0), inputs.photo_model(1)
    with running_site() as site:
        sources = {"gate": site.add_camera(inputs.clip("busy")) | {"rate": 1}}
        for node in (NODE, OTHER_NODE):
            site.add_node(node, sources)
        site.serve(first, OTHER_NODE, "gate", name="alone")
        site.serve(first, NODE, "gate")
        site.serve(second, NODE, "gate")
        site.wait_for_answers(3)
        two, one = _costs(site, NODE, OTHER_NODE)
        _require_rate(two, 2 * one.answers_per_s)
        return {"node_second_mb": _ratio("memory_mb", two, one), "node_second_cpu": _ratio("cpu_percent", two, one)}


def measure_still() -> Results:
    """Serve a classifier at the default rate, on a still scene at one node and on a busy one at another."""
    model = inputs.photo_model(0)
    with running_site() as site:
        for node, scene in ((NODE, "still"), (OTHER_NODE, "busy")):
            site.add_node(node, {"gate": site.add_camera(inputs.clip(scene))})
            site.serve(model, node, "gate", name=scene)
        site.wait_for_answers(2)
        return {
            "node_still_cpu": _ratio("cpu_percent", *_costs(site, NODE, OTHER_NODE)),
            "node_reserved_cam": _reserved_over_peak(site, OTHER_NODE),
        }


def _costs(site: Site, *names: str) -> list[Cost]:
    time.sleep(SETTLE_S)
    before = [(meters.cpu_s(site.tree(name)), _answers(site, name)) for name in names]
    time.sleep(MEASURE_S)
    after = [(meters.cpu_s(site.tree(name)), _answers(site, name)) for name in names]
    site.check_alive()
    return [
        Cost(meters.memory_mb(site.tree(name)), 100 * (end[0] - start[0]) / MEASURE_S, (end[1] - start[1]) / MEASURE_S)
        for name, start, end in zip(names, before, after, strict=True)
    ]


def _answers(site: Site, name: str) -> int:
    if name == BARE_LOOP:
        return sum(fields["answers"] for topic, fields in site.latest.copy().items() if topic.startswith("bare/"))
    return site.answers(name).total()


def _require_rate(cost: Cost, expected: float) -> None:
    if not expected or abs(cost.answers_per_s / expected - 1) > MAX_RATE_DIFFERENCE:
        raise RuntimeError(f"{cost.answers_per_s:.2f} answers a second for {expected:.2f}, so a ratio means nothing")


def _ratio(quantity: str, cost: Cost, reference: Cost) -> dict[str, Any]:
    value, reference_value = getattr(cost, quantity), getattr(reference, quantity)
    rates = f"{cost.answers_per_s:.1f} and {reference.answers_per_s:.1f}"
    return {"value": value / reference_value, quantity: value, "reference": reference_value, "answers_per_s": rates}


def _reserved_over_peak(site: Site, node: str) -> dict[str, Any]:
    """The agent itself is left out, because neither a reservation nor `memory_mb` covers it."""
    _, *workers = site.tree(node)
    reserved_mb, peak_mb = site.reserved_mb(node), meters.peak_mb(workers)
    return {"value": reserved_mb / peak_mb, "reserved_mb": reserved_mb, "peak_mb": peak_mb, "processes": len(workers)}
