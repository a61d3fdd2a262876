"""Measure whether the frozen layers of a model add to the bytes that a job sends and writes.

Two jobs run on one fleet of local processes. The first fine-tunes a model with a large frozen base. The second, the
reference, trains a model that is only as large as the first one's trained tensors. Both should cost about the same.

    python -m bench.frozen                          the two models of bench/frozen/models.py
    python -m bench.frozen JOB.yaml REFERENCE.yaml  two jobs of your choice, such as examples/lora/job.yaml and
                                                    bench/frozen/adapters/job.yaml

The pair runs without and with compression. All rounds count, including the first. The upload of the final result is
shown separately. The exit code is 1 if a ratio exceeds its bound.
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
"""For fields of ByteCounts, the largest allowed ratio of the job with a frozen base to the reference."""
TIMEOUT_S: Final = 1200.0
SETTLE_S: Final = 3.0
"""The wait for a job's last reports. It is longer than the interval between an agent's heartbeats."""


class ByteCounts(Struct, frozen=True):
    """The bytes that one job has cost."""

    wire: int
    """All that the workers sent except the result: tensors, headers, acknowledgements and checkpoint replicas.
    """
    checkpoints: int
    """Checkpoints and their replicas, as the workers count them."""
    disk: int
    """Everything that agents, workers and their children wrote, as the kernel counts it."""
    result: int
    """The upload of the final model, which happens once."""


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
    repository = str(Path(__file__).parents[2])
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (repository, os.environ.get("PYTHONPATH"))))
    os.environ["PYTHONDONTWRITEBYTECODE"] = "1"  # or .pyc files would count as disk writes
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
                if not reference_value:  # e.g. disk writes, if the temporary folder is in memory
                    sys.stdout.write(f"{codec:<12} {name:<12} not measured\n")
                    continue
                within_bound = name not in MAX_RATIOS or value <= MAX_RATIOS[name] * reference_value
                if name in MAX_RATIOS:
                    verdict = f"at most {MAX_RATIOS[name]:g}: {'ok' if within_bound else 'MISSED'}"
                else:
                    verdict = "once"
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
    """Run a job until its workers have exited and their last reports have arrived, and return its byte counts."""
    written_before = _written_bytes(fleet)
    deadline = time.monotonic() + TIMEOUT_S
    job = submit(client, ship_projects(client, spec)).job
    while True:
        status = client.ask(ReadJob(job))
        is_over = status.state in ENDED_STATES and not any(map(fleet.workers_of, (CLOUD_NODE, *fleet.agents)))
        if is_over or time.monotonic() > deadline:
            break
        time.sleep(0.5)
    if status.state != FINISHED:
        raise SystemExit(f"bench: {job} did not finish: {status.state}: {status.why or status.line}")
    time.sleep(SETTLE_S)
    status = client.ask(ReadJob(job))
    parts = status.byte_parts
    return ByteCounts(
        wire=status.bytes.total - parts.result,
        checkpoints=parts.saved,
        disk=_written_bytes(fleet) - written_before,
        result=parts.result,
    )


def _written_bytes(fleet: LocalFleet) -> int:
    """Return the bytes that the agents and the spawner (the process that forks the workers) have written so far.

    Workers that have exited are included, because Linux adds a child's count to that of its parent.
    """
    parents = (fleet.processes[name] for name in ("spawner", CLOUD_NODE, *fleet.agents))
    return sum(psutil.Process(parent.pid).io_counters().write_bytes for parent in parents)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except FogError as error:
        sys.exit(f"error: {error}")
