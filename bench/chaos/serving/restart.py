"""The time from the restart of a killed node to its first answer, with and without broker and coordinator.

    python -m bench.chaos.serving.restart [--turns 20] [--keep FOLDER]

The fleet has the security of `fogctl broker init`: TLS, certificates and sealed jobs. The node's HTTP server needs a token.
Ends with 1 if an answer is wrong, or does not come within LIMIT_S although broker and coordinator are dead.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import secrets
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

import psutil

from bench.chaos.serving.clients import over_http
from bench.chaos.serving.model import NAME, right_digest, rows_of
from bench.chaos.serving.stage import PATIENCE_S, Stage, runs
from bench.chaos.serving.verdict import STRUCK, Reply
from fog_common.errors import FogError
from fog_common.wire.api.requests import ReadJob
from fog_lab.testbed.tls_fleet import TlsFleet
from foglearn.client import Client

LIMIT_S: Final = 10.0


class LoneStage(Stage):
    """One node that serves."""

    AGENTS = 1

    def __init__(self, fleet: TlsFleet, client: Client) -> None:
        super().__init__(fleet, client, away_s=0.0, shadowed=0)
        self.ports = {STRUCK: self.ports[STRUCK]}
        self.token, self._token_file = secrets.token_hex(32), fleet.folder / "http-token"
        self._token_file.write_text(self.token)

    def serve(self) -> None:
        super().serve()
        if not self.client.ask(ReadJob(NAME)).sealed:
            raise FogError("the job is not sealed")

    def ask(self, token: str) -> Reply:
        with contextlib.closing(HTTPConnection("127.0.0.1", self.ports[STRUCK], PATIENCE_S)) as connection:
            return over_http(connection, STRUCK, "", rows_of(0, 0), {"Authorization": f"Bearer {token}"})

    def cut_power(self) -> None:
        """SIGKILL for the node's agent and its worker."""
        workers = [psutil.Process(pid) for pid in self.fleet.workers_of(STRUCK)]
        os.kill(self.fleet.processes[STRUCK].pid, signal.SIGKILL)
        for worker in workers:
            with contextlib.suppress(psutil.NoSuchProcess):
                worker.kill()
        self.fleet.kill(STRUCK)
        self.wait(lambda: any(map(runs, workers)) and "a worker outlives SIGKILL")

    def switch_on(self) -> None:
        self._start(STRUCK)

    def until_answer(self) -> None:
        """FogError for a wrong answer, or for none in PATIENCE_S."""
        self.wait(self._unanswered)

    def restart(self) -> float:
        """Cut the node's power; returns the seconds from the start of its agent's process to its first answer."""
        self.cut_power()
        began = time.monotonic()
        self.switch_on()
        self.until_answer()
        return time.monotonic() - began

    def lose_uplink(self) -> None:
        """SIGKILL for broker and coordinator."""
        assert self.fleet.broker is not None
        self.fleet.kill("coordinator")
        self.fleet.broker.kill()

    def regain_uplink(self) -> None:
        self.fleet.restart_broker()
        self.fleet.start_coordinator()

    def until_known(self) -> None:
        """Until the coordinator shows that the node answers."""
        self.wait(self._not_serving)

    def _start(self, node: str, **options: object) -> None:
        self.fleet.start_agent(node, backend="torch", http={"port": self.ports[node], "token_file": str(self._token_file)}, **options)

    def _check(self) -> None:
        if "coordinator" in self.fleet.processes:  # otherwise the fleet would take the broker's end for a failure
            super()._check()

    def _unanswered(self) -> str:
        reply = self.ask(self.token)
        if reply.kind == "wrong" or (reply.kind == "answer" and reply.digest != right_digest(0, 0, self._version)):
            raise FogError(f"a wrong answer: {reply}")
        return "" if reply.kind == "answer" else f"no answer: {reply.why}"


@contextlib.contextmanager
def serving_node(folder: Path) -> Iterator[LoneStage]:
    """A new fleet whose one node answers."""
    with TlsFleet(folder, 1, backend="standin", start_agents=False, log_level="INFO") as fleet, fleet.client(PATIENCE_S) as client:
        stage = LoneStage(fleet, client)
        stage.serve()
        yield stage


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.chaos.serving.restart", description=str(__doc__).splitlines()[0])
    parser.add_argument("--turns", type=int, default=20, help="restarts with broker and coordinator, and as many without")
    parser.add_argument("--keep", type=Path, default=None, help="new folder for the fleet's state and logs; kept")
    options = parser.parse_args(arguments)
    if options.turns < 1:
        parser.error("expected at least one turn")
    logging.basicConfig(level="ERROR", format="%(levelname)s %(message)s")
    try:
        with tempfile.TemporaryDirectory(prefix="foglearn-chaos-") as folder, serving_node(options.keep or Path(folder)) as stage:
            alive = [stage.restart() for _ in range(options.turns)]
            stage.lose_uplink()
            dead = [stage.restart() for _ in range(options.turns)]
            stage.regain_uplink()
            stage.until_known()
    except FogError as error:
        sys.stdout.write(f"VIOLATION {error}\n")
        return 1
    sys.stdout.write(f"| Broker and coordinator | Answered within {LIMIT_S:g} s | Median | Longest |\n|---|---|---|---|\n")
    for name, times in (("Running", alive), ("Dead", dead)):
        in_time = sum(each <= LIMIT_S for each in times)
        sys.stdout.write(f"| {name} | {in_time} of {len(times)} | {statistics.median(times):.2f} s | {max(times):.2f} s |\n")
    return 1 if max(dead) > LIMIT_S else 0


if __name__ == "__main__":
    sys.exit(main())
