"""Measures the CPU overhead of training through a Learner, the class in which users wrap their own training code.

examples/photos has the same training twice: as a plain PyTorch script, and as a Learner. Both run at the same time on
the same photos, with one thread each, and train and evaluate once per round or epoch. The Learner runs in a child
process of the node's worker. The CPU time of each process is read from outside, at the ends of rounds.
"""

from __future__ import annotations

import runpy
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import psutil

from fog_common.system.child_process import child_environment
from fog_common.wire.api.requests import SubmitJob
from fog_common.wire.api.states import ENDED_STATES
from fog_testkit.fleets.tls import TlsFleet
from fogctl.jobfile import read_job_spec
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from foglearn.job_polling import brief_status
from foglearn.projects import ship_projects

PROJECT: Final = Path(__file__).parents[1] / "examples" / "photos"
TRAIN_ROWS: Final = 1000
TEST_ROWS: Final = 250
WARMUP_ROUNDS: Final = 2
ROUNDS: Final = 20
"""The number of rounds that are measured, after the warm-up."""
EPOCHS: Final = 10_000
"""So many that neither side finishes, and each competes with the other for the whole measurement."""
TIMEOUT_S: Final = 600.0


def measure() -> dict[str, dict[str, Any]]:
    """Return the result by name. Its details are in CPU seconds per round."""
    with tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder:
        photos = Path(folder, "photos")
        runpy.run_path(str(PROJECT / "sample.py"))["write_photos"](photos, train=TRAIN_ROWS, test=TEST_ROWS)
        options = {"spawner": "", "datasets": {"photos": str(photos)}}
        with (
            TlsFleet(Path(folder, "fleet"), 1, agent_options=options) as fleet,
            fleet.client(60.0) as client,
        ):
            fleet.wait_for_nodes(client, 2, TIMEOUT_S)
            overrides = [
                "learner.arguments.data=photos",
                f"learner.arguments.epochs={EPOCHS}",
                f"train.rounds={EPOCHS}",
            ]
            spec = ship_projects(
                client, read_job_spec(PROJECT / "job.yaml", overrides=overrides), key=fleet.signing_key
            )
            job = client.ask(SubmitJob(spec)).job
            _wait_for_round(client, job, 1)
            command = [
                sys.executable,
                "-B",
                "-u",
                "-c",
                f"import sys; sys.path.insert(0, '.'); import plain; plain.main({str(photos)!r}, {EPOCHS})",
            ]
            env = child_environment(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", CUDA_VISIBLE_DEVICES="")
            with (
                subprocess.Popen(command, cwd=PROJECT, env=env, stdout=subprocess.PIPE) as script,
                ThreadPoolExecutor(1) as pool,
            ):
                try:
                    for _ in range(WARMUP_ROUNDS):
                        _wait_for_epoch(script)
                    plain_future = pool.submit(_measure_plain_script, script)
                    federated_s = _measure_federated(fleet, client, job)
                    plain_s = plain_future.result()
                finally:
                    script.kill()
    ratio = (federated_s["learner_s"] + federated_s["worker_s"]) / plain_s
    return {"learner_cpu_ratio": {"value": ratio, "plain_s": plain_s, **federated_s}}


def _cpu_seconds(pids: Iterable[int]) -> float:
    """Return the user and system time of these processes, including that of their ended children."""
    return sum(sum(psutil.Process(pid).cpu_times()[:4]) for pid in pids)


def _wait_for_epoch(script: subprocess.Popen[bytes]) -> None:
    """Wait for the line that the script prints after each epoch."""
    assert script.stdout is not None
    if not script.stdout.readline():
        raise SystemExit("bench: the plain script has ended")


def _measure_plain_script(script: subprocess.Popen[bytes]) -> float:
    before = _cpu_seconds([script.pid])
    for _ in range(ROUNDS):
        _wait_for_epoch(script)
    return (_cpu_seconds([script.pid]) - before) / ROUNDS


def _wait_for_round(client: Client, job: str, round_number: int) -> int:
    deadline = time.monotonic() + TIMEOUT_S
    while (status := brief_status(client, job)).round < round_number:
        if status.state in ENDED_STATES or time.monotonic() > deadline:
            raise SystemExit(
                f"bench: the job did not reach round {round_number}: {status.state}: {status.why or status.line}"
            )
        time.sleep(0.1)
    return status.round


def _measure_federated(fleet: LocalFleet, client: Client, job: str) -> dict[str, float]:
    (worker,) = psutil.Process(fleet.processes["agent-1"].pid).children()
    pids = {
        "learner_s": [child.pid for child in worker.children(recursive=True)],
        "worker_s": [worker.pid],
        "server_s": fleet.workers_of(CLOUD_NODE),
    }
    first_round = _wait_for_round(client, job, max(WARMUP_ROUNDS, brief_status(client, job).round + 1))
    before = {name: _cpu_seconds(group_pids) for name, group_pids in pids.items()}
    rounds = _wait_for_round(client, job, first_round + ROUNDS) - first_round
    return {name: (_cpu_seconds(group_pids) - before[name]) / rounds for name, group_pids in pids.items()}
