"""Runs one trial of the comparison of foglearn with its peers.

A trial deploys one system, takes the measurements ("parts") that share one job, and stores a result for each.
`Trial.run` starts this module again as process 1 of new Linux namespaces, so that the trial has its own network and
leaves no process behind.
"""

from __future__ import annotations

import dataclasses
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from bench.links.shaper import Shaper
from bench.peers import bad_links, race, workloads
from bench.peers.apps.workload import WORKLOAD_VARIABLE, Workload
from bench.peers.deployment import SERVER, Deployment, Failed
from bench.peers.network import NODES_ADDRESS, isolated
from bench.peers.parts import PARTS
from bench.peers.results import Result
from bench.peers.serving.measure import measure_server
from bench.peers.serving.models import MODELS
from bench.peers.serving.servers import NODE, SERVERS
from bench.peers.systems import SYSTEMS
from bench.peers.systems.base import System
from fog_common.system.logs import last_lines

ROOT: Final = Path(__file__).resolve().parents[2]
TRIAL_TIMEOUT_S: Final = 1800.0
SETTLE_S: Final = 3.0
"""The idle time before the job, in which the daemons finish starting."""
VARIABLES: Final = {
    "LANG": "C.UTF-8",
    "OMP_NUM_THREADS": "1",
    "PYTHONUNBUFFERED": "1",
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "BENTOML_DO_NOT_TRACK": "True",
    "ORT_DISABLE_TELEMETRY": "1",
}


class Trial(msgspec.Struct, frozen=True):
    """The description of a trial, which is passed to its process as JSON."""

    blank: Result
    """A template for its results, with the fields that all parts share."""
    parts: tuple[str, ...]
    environment: str
    """The folder of the system's virtual environment."""
    results: str
    """The folder for results and logs."""

    @property
    def logs(self) -> Path:
        return Path(self.results, "logs", f"{self.parts[0]}-{self.blank.system}-{self.blank.repeat}")

    def run(self, scratch: Path) -> None:
        """Measure and store each part, with the deployment's state in a temporary folder under `scratch`.

        Raise Failed, with the reason, if a part could not be measured.
        """
        shutil.rmtree(self.logs, ignore_errors=True)
        self.logs.mkdir(parents=True)
        log = self.logs / "trial.log"
        with tempfile.TemporaryDirectory(dir=scratch, ignore_cleanup_errors=True) as folder, log.open("wb") as output:
            command = isolated(sys.executable, "-m", "bench.peers.trial", msgspec.json.encode(self).decode(), folder)
            try:
                subprocess.run(
                    command,
                    cwd=ROOT,
                    stdout=output,
                    stderr=output,
                    timeout=TRIAL_TIMEOUT_S,
                    start_new_session=True,
                    check=True,
                )
            except subprocess.TimeoutExpired:
                raise Failed(f"not finished after {TRIAL_TIMEOUT_S:.0f} s; see {self.logs}") from None
            except subprocess.CalledProcessError:
                raise Failed(f"{last_lines(log, 1)}; see {self.logs}") from None

    def fail(self, error: str) -> None:
        """Store the error for the parts that have no result."""
        for part in self.parts:
            result = replace(self.blank, part=part, error=error)
            if not result.file(Path(self.results)).exists():
                result.store(Path(self.results))


def _variables(trial: Trial, folder: Path) -> dict[str, str]:
    return VARIABLES | {
        "PATH": f"{trial.environment}/bin:{os.environ['PATH']}",
        "PYTHONPATH": str(ROOT),
        "HOME": str(folder),
        "TMPDIR": str(folder),
    }


def _deploy(trial: Trial, folder: Path, workload: Workload) -> System:
    variables = _variables(trial, folder) | {WORKLOAD_VARIABLE: json.dumps(dataclasses.asdict(workload))}
    system = SYSTEMS[trial.blank.system](Deployment(folder, trial.logs, variables), workload)
    system.deploy()
    time.sleep(SETTLE_S)
    return system


def _measure_behind_link(trial: Trial, folder: Path) -> None:
    (part,) = trial.parts
    shaper = Shaper("nodes", NODES_ADDRESS, bad_links.LINKS[part])
    hidden = [500, 430] if part == "thin" else [1000, 930]  # a model of 1 MB for the slow uplink, otherwise 4 MB
    system = _deploy(trial, folder, workloads.one_round(folder, hidden))
    measure = bad_links.measure_idle_bytes if part == "idle" else bad_links.measure_round
    metrics, note = measure(system, shaper)
    result = replace(trial.blank, part=part, encryption=system.encryption(), figures=metrics, note=note)
    result.store(Path(trial.results))


def _measure_race(trial: Trial, folder: Path) -> None:
    shapers = race.shape_links()
    system = _deploy(trial, folder, workloads.race(folder, trial.blank.nodes))
    metrics, note = race.measure_race(system, shapers)
    result = replace(trial.blank, part="race", encryption=system.encryption(), figures=metrics, note=note)
    result.store(Path(trial.results))


def _measure_serving(trial: Trial, folder: Path) -> None:
    """Deploy the system from scratch for each model. The name of a metric begins with that of its model."""
    figures: dict[str, float] = {}
    for name, make_model in MODELS.items():
        for parent in (folder, trial.logs):
            (parent / name).mkdir()
        deployment = Deployment(folder / name, trial.logs / name, _variables(trial, folder / name))
        server = SERVERS[trial.blank.system](deployment, make_model())
        figures |= {f"{name}_{metric}": value for metric, value in measure_server(server).items()}
        encryption = server.encryption()
        deployment.kill(NODE)
        deployment.kill(SERVER)
    replace(trial.blank, part="serving", encryption=encryption, figures=figures).store(Path(trial.results))


def _measure(trial: Trial, folder: Path) -> None:
    if trial.parts == ("serving",):
        _measure_serving(trial, folder)
        return
    if trial.parts == ("race",):
        _measure_race(trial, folder)
        return
    if trial.parts[0] in bad_links.LINKS:
        _measure_behind_link(trial, folder)
        return
    special_workloads = {"mnist": workloads.mnist, "large": workloads.large_rounds}
    make_workload = special_workloads.get(trial.parts[0], workloads.bare_rounds)
    workload = make_workload(folder, trial.blank.nodes)
    system = _deploy(trial, folder, workload)
    if trial.parts == ("kill",):
        system.submit()
        system.deployment.wait("round 1", lambda: system.closed_rounds() > 0)
    for part in trial.parts:
        metrics, note = PARTS[part](system)
        result = replace(trial.blank, part=part, encryption=system.encryption(), figures=metrics, note=note)
        result.store(Path(trial.results))


if __name__ == "__main__":
    _measure(msgspec.json.decode(sys.argv[1], type=Trial), Path(sys.argv[2]))
