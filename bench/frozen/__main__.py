"""Bytes of a job with a frozen base, beside those of a job whose whole model has the trained tensors' size, on one live fleet.

python -m bench.frozen                          a module under `model.import`
python -m bench.frozen JOB.yaml REFERENCE.yaml  two jobs of your choice, such as examples/lora/job.yaml and bench/frozen/adapters/job.yaml

Each pair runs without and with compression. All rounds count, the first one too; the hand-in of the result is shown apart.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

import psutil
from msgspec import Struct

from fog_common.errors import FogError
from fog_common.wire.api.requests import ReadJob
from fog_common.wire.api.states import ENDED_STATES, FINISHED
from fog_learning.job.sections import job_spec
from fog_learning.validation.job_reader import load_job
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from foglearn.projects import ship_projects
from foglearn.submission import submit

NODES: Final = 2
MODELS_MODULE: Final = "bench.frozen.models"
CODECS: Final[dict[str, dict[str, Any]]] = {"none": {}, "8 bits": {"compression": {"up": {"quantize": 8}}}}
MAX_RATIOS: Final = {"wire": 1.05, "checkpoints": 1.5, "disk": 1.5}
TIMEOUT_S: Final = 1200.0
SETTLE_S: Final = 3.0
"""More than a heartbeat of the local fleet."""


class ByteCounts(Struct, frozen=True):
    wire: int
    """All that the workers sent but the result: tensors, headers, acknowledgements and replicas of checkpoints."""
    checkpoints: int
    """Checkpoints and their replicas, as the workers count them."""
    disk: int
    """All that agents, workers and their children wrote, as the kernel counts it."""
    result: int


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.frozen", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("jobs", nargs="*", type=Path, metavar="JOB", help="a job with a frozen base, and its reference")
    parser.add_argument("--rounds", type=int, default=4)
    options = parser.parse_args()
    if len(options.jobs) not in (0, 2):
        parser.error("name a job and its reference, or neither")
    pair = [job_spec(load_job(path)) for path in options.jobs] or [_job_with_module("Tuned"), _job_with_module("Head")]
    os.environ["PYTHONPATH"] = os.pathsep.join(
        filter(None, (str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH")))
    )
    os.environ["PYTHONDONTWRITEBYTECODE"] = "1"  # the kernel would count these files
    missed = False
    with (
        tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder,
        LocalFleet(Path(folder), NODES, agent_options={"allow_models": [MODELS_MODULE]}) as fleet,
        fleet.client(60.0) as client,
    ):
        fleet.wait_for_nodes(client, NODES + 1, timeout_s=300.0)
        sys.stdout.write(
            f"{NODES} nodes, {options.rounds} rounds\n"
            f"{'compression':<12} {'bytes':<12} {'frozen base':>13} {'reference':>13}   ratio\n"
        )
        for codec, section in CODECS.items():
            frozen_base, reference = (
                _run(fleet, client, {**spec, **section, "train": {**spec["train"], "rounds": options.rounds}})
                for spec in pair
            )
            for name in ByteCounts.__struct_fields__:
                value, reference_value = getattr(frozen_base, name), getattr(reference, name)
                if not reference_value:  # such as the disk of a temporary folder in memory
                    sys.stdout.write(f"{codec:<12} {name:<12} not measured\n")
                    continue
                within_bound = name not in MAX_RATIOS or value <= MAX_RATIOS[name] * reference_value
                verdict = (
                    f"at most {MAX_RATIOS[name]:g}: {'ok' if within_bound else 'MISSED'}"
                    if name in MAX_RATIOS
                    else "once"
                )
                sys.stdout.write(
                    f"{codec:<12} {name:<12} {value:>13,} {reference_value:>13,} "
                    f"{value / reference_value:>7.3f}   {verdict}\n"
                )
                missed = missed or not within_bound
    return int(missed)


def _job_with_module(module: str) -> dict[str, Any]:
    return {
        "name": module.lower(),
        "method": {"name": "fedavg", "local_steps": 2},
        "model": {"import": f"{MODELS_MODULE}:{module}"},
        "data": {"name": "digits", "test_limit": 64},
        "train": {"optimizer": "adam", "lr": 0.001},
    }


def _run(fleet: LocalFleet, client: Client, spec: dict[str, Any]) -> ByteCounts:
    """Run a job until its workers have ended and their last reports have come."""
    written_before, deadline = _written_bytes(fleet), time.monotonic() + TIMEOUT_S
    job = submit(client, ship_projects(client, spec)).job
    while (status := client.ask(ReadJob(job))).state not in ENDED_STATES or any(
        map(fleet.workers_of, (CLOUD_NODE, *fleet.agents))
    ):
        if time.monotonic() > deadline:
            break
        time.sleep(0.5)
    if status.state != FINISHED:
        raise SystemExit(f"bench: {job} did not finish: {status.state}: {status.why or status.line}")
    time.sleep(SETTLE_S)
    status = client.ask(ReadJob(job))
    parts = status.byte_parts
    return ByteCounts(
        status.bytes.total - parts.result, parts.saved, _written_bytes(fleet) - written_before, parts.result
    )


def _written_bytes(fleet: LocalFleet) -> int:
    """Linux adds the count of a child that has ended to that of its parent."""
    parents = (fleet.processes[name] for name in ("spawner", CLOUD_NODE, *fleet.agents))
    return sum(psutil.Process(parent.pid).io_counters().write_bytes for parent in parents)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except FogError as error:
        sys.exit(f"error: {error}")
