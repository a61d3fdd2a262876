"""The operator of a soak run, who serves two models, starts the loop, and then submits one short job after another."""

from __future__ import annotations

import time
from typing import Any, Final

from bench.links.fleet import START_TIMEOUT_S
from bench.soak.fleet import LINKS, PHOTO_MODEL, PUMPS_MODEL, SENSOR_MODEL, SoakFleet
from bench.soak.records import Cycle, Job, Problem, Recorder
from bench.soak.site import CLASSES, PHOTO_SIZE, WINDOW_STEP_S
from fog_common.wire.api.jobs import JobSummary
from fog_common.wire.api.requests import ListJobs, ReadLoops
from fog_common.wire.api.states import ENDED_STATES, RUNNING
from foglearn.job_polling import brief_status, full_status

JOB_EVERY_S: Final = 180.0
_NODES: Final = {"select": {"names": list(LINKS)}}
PHOTO_JOB: Final[dict[str, Any]] = {
    "method": {"name": "fedavg"},
    "model": {"name": "ridge", "classes": len(CLASSES), "input_shape": [3, PHOTO_SIZE, PHOTO_SIZE]},
    "data": {"name": PHOTO_MODEL, "local": True, "image": {"size": PHOTO_SIZE}},
    "nodes": _NODES,
}
SENSOR_JOB: Final[dict[str, Any]] = {
    "method": {"name": "fedavg"},
    "model": {"name": "kmeans"},
    "data": {
        "name": SENSOR_MODEL,
        "local": True,
        "windows": {"length": 4, "step": 1, "time": "time", "period": WINDOW_STEP_S, "gap": 60},
    },
    "nodes": _NODES,
}
TORCH_JOB: Final[dict[str, Any]] = {
    "method": {"name": "fedavg", "local_steps": 5},
    "model": {"name": "mlp", "hidden": [32]},
    "data": {"name": "digits"},
    "train": {"rounds": 20},
    "nodes": _NODES,
}
SHORT_JOBS: Final = (("windows", SENSOR_JOB), ("digits", TORCH_JOB), ("windows", SENSOR_JOB))
"""The names and files of the short jobs, which take turns. Few need torch, because its import is their main cost."""
LOOP: Final = {
    "model": PHOTO_MODEL,
    "job": PHOTO_JOB,
    "trigger": {"labels": 400, "rest_s": 60},
    "gate": {"promote": "auto"},
}


class Operator:
    """Submits the jobs, and records them and the loop's cycles. Only one thread at a time may call its methods."""

    def __init__(self, fleet: SoakFleet, recorder: Recorder) -> None:
        self._fleet = fleet
        self._recorder = recorder
        self._submitted = 0
        self._next_job_at = 0.0
        self._seen_jobs: set[str] = set()
        self._ended_jobs: set[str] = set()
        self._ended_cycles: set[int] = set()
        self.submits = True
        self.has_open_job = False
        self.is_training = False
        """Whether a job was running its rounds at the last look."""

    def set_up(self) -> None:
        api = self._fleet.api
        for model, job, source in ((PHOTO_MODEL, PHOTO_JOB, "camera"), (SENSOR_MODEL, SENSOR_JOB, "sensor")):
            api.submit(job, name=model).wait(timeout=START_TIMEOUT_S)
            api.serve(model, sources=source, events="plant", timeout=START_TIMEOUT_S)
        api.start_loop(LOOP)

    def step(self) -> None:
        """Record what has ended, and submit a job if one is due. After a FogError, the next call makes up for it."""
        self._record_jobs()
        self._record_cycles()
        if self.submits and not self.has_open_job and time.monotonic() >= self._next_job_at:
            name, job = SHORT_JOBS[self._submitted % len(SHORT_JOBS)]
            submitted = self._fleet.api.submit(job, name=name, token=f"soak-{self._submitted}")
            self._see(brief_status(self._fleet.client, submitted.name))
            self.has_open_job = True
            self._submitted += 1
            self._next_job_at = time.monotonic() + JOB_EVERY_S

    def _see(self, job: JobSummary) -> None:
        if _key(job) not in self._seen_jobs:
            self._seen_jobs.add(_key(job))
            self._recorder.add(Job(time.time(), _key(job), "submitted", job.rounds))

    def _record_jobs(self) -> None:
        # The watch gives up a refit whose node is away, so its jobs need not finish.
        jobs = [
            job for job in self._fleet.client.ask(ListJobs()).jobs if job.serving is None and job.name != PUMPS_MODEL
        ]
        for job in jobs:
            self._see(job)
            if job.state in ENDED_STATES and _key(job) not in self._ended_jobs:
                self._record_end(job.job)
        self.has_open_job = any(job.state not in ENDED_STATES for job in jobs)
        self.is_training = any(job.state == RUNNING for job in jobs)

    def _record_end(self, job: str) -> None:
        status = full_status(self._fleet.client, job)
        closed_rounds = tuple(closed.round for closed in status.history)
        partial_rounds = sum(closed.updates < len(LINKS) for closed in status.history)
        self._recorder.add(
            Job(time.time(), _key(status), status.state, status.rounds, closed_rounds, partial_rounds, status.why)
        )
        if closed_rounds and not status.sealed:
            self._recorder.add(Problem(time.time(), f"the job {job} was not sealed"))
        self._ended_jobs.add(_key(status))

    def _record_cycles(self) -> None:
        for cycle in self._fleet.client.ask(ReadLoops(PHOTO_MODEL)).loops[0].cycles:
            if cycle.ended_at is not None and cycle.number not in self._ended_cycles:
                self._ended_cycles.add(cycle.number)
                self._recorder.add(Cycle(cycle.ended_at, cycle.number, cycle.phase, cycle.outcome))


def _key(job: JobSummary) -> str:
    """Tell jobs apart, although a new one may get the name of one that was deleted."""
    return f"{job.job}@{job.submitted_at:.0f}"
