"""A fleet of real processes on a real mosquitto, with the torch-free stand-in as op backend."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from fog_common.errors import Unreachable
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.api.states import ENDED_STATES
from fog_testkit.fleets.tls import TlsFleet
from foglearn.client import Client
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import full_status
from support.broker import require_program

PATIENCE_S = 60.0
ASK_S = 0.15
"""Pause between two status requests. Without it, the coordinator's replies take CPU time from the job."""


class Fleet(LocalFleet):
    """A local fleet with methods that submit jobs and wait for their progress."""

    def submit(self, client: Client, **job: Any) -> str:
        spec = {
            "name": "toy",
            "method": {"name": "fedavg"},
            "model": {"name": "mlp", "hidden": [8]},
            "train": {"rounds": 20},
            **job,
        }
        return str(client.request("job.submit", spec=spec)["job"])

    def until(
        self,
        client: Client,
        job: str,
        good: Callable[[dict[str, Any]], bool],
        what: str,
        patience_s: float = PATIENCE_S,
        after: int = 0,
    ) -> dict[str, Any]:
        """Poll the job's status until `good` holds for it, and return that status. An unreachable coordinator is asked
        again.

        The wait fails after `patience_s` seconds without a new state, view or round. The returned history begins after
        round `after`.
        """
        end, newest = time.monotonic() + patience_s, None
        while True:
            try:
                status = client.request("job.status", job=job, after=after)
            except Unreachable:
                assert time.monotonic() < end, f"no {what}: no answer"
                continue
            if good(status):
                return status
            if (progress := (status["state"], status["view"], status["round"])) != newest:
                end, newest = time.monotonic() + patience_s, progress
            over = time.monotonic() > end or (status["state"] in ENDED_STATES and what != status["state"])
            assert not over, f"no {what}: {status['state']}, {status['line']}, {status['problems']}, {status['waits']}"
            time.sleep(ASK_S)

    def whole_round(self, client: Client, job: str, updates: int) -> dict[str, Any]:
        """The first round that begins from now on and is averaged from so many updates."""
        begun = client.request("job.status", job=job)["round"] + 1
        status = self.until(
            client,
            job,
            lambda status: any(record["updates"] == updates for record in status["history"]),
            f"round of {updates} updates",
            after=begun,
        )
        return next(dict(record) for record in status["history"] if record["updates"] == updates)

    def cancel(self, client: Client, job: str) -> dict[str, Any]:
        """Its last status, with its full history."""
        client.request("job.cancel", job=job)
        self.until(client, job, lambda status: status["state"] == "cancelled", "cancelled")
        return reply_to_json(full_status(client, job))

    def finished(self, client: Client, job: str, patience_s: float = PATIENCE_S) -> dict[str, Any]:
        return self.until(client, job, lambda status: status["state"] == "finished", "finished", patience_s)

    def in_round(self, client: Client, job: str, number: int) -> dict[str, Any]:
        return self.until(client, job, lambda status: status["round"] >= number, f"round {number}")


class SecureFleet(Fleet, TlsFleet):
    """A fleet with TLS, configured by the files of `fogctl broker init`."""


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    """Three agents and the cloud's, started; their logs stay in tmp_path."""
    require_program("mosquitto", find_mosquitto())
    with Fleet(tmp_path, 3, broker="mosquitto", backend="standin", log_level="INFO") as running:
        yield running


@pytest.fixture
def client(fleet: Fleet) -> Iterator[Client]:
    with fleet.client() as connected:
        fleet.wait_for_nodes(connected, 4)
        yield connected


class ServeOnlyFleet(Fleet):
    """A fleet whose agents run in the interpreter `python`, which `serve_only_python` makes."""

    def _uses_spawner(self):
        return False

    def spawn(self, name, command, **options):
        if "fog_agent.app" in command:
            command = [str(self.python), *command[1:]]
        super().spawn(name, command, **options)
