"""Measures the time from the restart of a killed serving node to its first answer.

    python -m bench.chaos.serving.restart [--turns 20] [--keep FOLDER]

The node is restarted `--turns` times while broker and coordinator run, and as often while both are down. The fleet has
the security that `fogctl broker init` sets up: TLS, certificates and sealed (end-to-end encrypted) jobs. The node's
HTTP server requires a token.

The exit code is 1 if an answer is wrong, or if a restart without broker and coordinator takes over MAX_RESTART_S.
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

from bench.chaos.serving.clients import infer_over_http
from bench.chaos.serving.harness import TIMEOUT_S, ServingHarness, is_running
from bench.chaos.serving.model import NAME, expected_digest, request_rows
from bench.chaos.serving.verdict import FAULTY_NODE, Reply
from fog_common.errors import FogError
from fog_common.wire.api.requests import ReadJob
from fog_testkit.fleets.tls import TlsFleet
from foglearn.client import Client

MAX_RESTART_S: Final = 10.0


class SingleNodeHarness(ServingHarness):
    """Serves a model on a single node, FAULTY_NODE, which can be killed and restarted."""

    AGENTS = 1

    def __init__(self, fleet: TlsFleet, client: Client) -> None:
        super().__init__(fleet, client, downtime_s=0.0, canary_requests=0)
        self.ports = {FAULTY_NODE: self.ports[FAULTY_NODE]}
        self.token = secrets.token_hex(32)
        self._token_file = fleet.folder / "http-token"
        self._token_file.write_text(self.token)

    def serve(self) -> None:
        super().serve()
        if not self.client.ask(ReadJob(NAME)).sealed:
            raise FogError("the job is not sealed")

    def infer(self, token: str) -> Reply:
        with contextlib.closing(HTTPConnection("127.0.0.1", self.ports[FAULTY_NODE], TIMEOUT_S)) as connection:
            return infer_over_http(
                connection, FAULTY_NODE, "", request_rows(0, 0), {"Authorization": f"Bearer {token}"}
            )

    def cut_power(self) -> None:
        """Kill the node's agent and its worker with SIGKILL."""
        workers = [psutil.Process(pid) for pid in self.fleet.workers_of(FAULTY_NODE)]
        os.kill(self.fleet.processes[FAULTY_NODE].pid, signal.SIGKILL)
        for worker in workers:
            with contextlib.suppress(psutil.NoSuchProcess):
                worker.kill()
        self.fleet.kill(FAULTY_NODE)
        self.wait(lambda: any(map(is_running, workers)) and "a worker outlives SIGKILL")

    def switch_on(self) -> None:
        self._start(FAULTY_NODE)

    def wait_for_answer(self) -> None:
        """Wait for the node to answer. Raise FogError for a wrong answer, or if none comes within TIMEOUT_S."""
        self.wait(self._no_answer_reason)

    def restart(self) -> float:
        """Kill and restart the node, and return the seconds from the start of its agent to its first answer."""
        self.cut_power()
        started_at = time.monotonic()
        self.switch_on()
        self.wait_for_answer()
        return time.monotonic() - started_at

    def lose_uplink(self) -> None:
        """Kill the broker and the coordinator with SIGKILL."""
        assert self.fleet.broker is not None
        self.fleet.kill("coordinator")
        self.fleet.broker.kill()

    def regain_uplink(self) -> None:
        self.fleet.restart_broker()
        self.fleet.start_coordinator()

    def wait_until_listed(self) -> None:
        """Wait until the coordinator shows the node as answering."""
        self.wait(self._not_serving_reason)

    def _start(self, node: str, **options: object) -> None:
        self.fleet.start_agent(
            node, backend="torch", http={"port": self.ports[node], "token_file": str(self._token_file)}, **options
        )

    def _check_alive(self) -> None:
        if "coordinator" in self.fleet.processes:  # otherwise the fleet would take the broker's end for a failure
            super()._check_alive()

    def _no_answer_reason(self) -> str:
        reply = self.infer(self.token)
        if reply.kind == "wrong" or (reply.kind == "answer" and reply.digest != expected_digest(0, 0, self._version)):
            raise FogError(f"a wrong answer: {reply}")
        return "" if reply.kind == "answer" else f"no answer: {reply.reason}"


@contextlib.contextmanager
def serving_node(folder: Path) -> Iterator[SingleNodeHarness]:
    """Start a new fleet, and yield its harness once the node answers."""
    with (
        TlsFleet(folder, 1, backend="standin", start_agents=False, log_level="INFO") as fleet,
        fleet.client(TIMEOUT_S) as client,
    ):
        harness = SingleNodeHarness(fleet, client)
        harness.serve()
        yield harness


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.chaos.serving.restart", description=str(__doc__).splitlines()[0]
    )
    parser.add_argument(
        "--turns", type=int, default=20, help="restarts with broker and coordinator, and as many without"
    )
    parser.add_argument("--keep", type=Path, default=None, help="new folder for the fleet's state and logs; kept")
    options = parser.parse_args(arguments)
    if options.turns < 1:
        parser.error("expected at least one turn")
    logging.basicConfig(level="ERROR", format="%(levelname)s %(message)s")
    try:
        with (
            tempfile.TemporaryDirectory(prefix="foglearn-chaos-") as folder,
            serving_node(options.keep or Path(folder)) as harness,
        ):
            times_with_uplink = [harness.restart() for _ in range(options.turns)]
            harness.lose_uplink()
            times_without_uplink = [harness.restart() for _ in range(options.turns)]
            harness.regain_uplink()
            harness.wait_until_listed()
    except FogError as error:
        sys.stdout.write(f"VIOLATION {error}\n")
        return 1
    sys.stdout.write(
        f"| Broker and coordinator | Answered within {MAX_RESTART_S:g} s | Median | Longest |\n|---|---|---|---|\n"
    )
    for name, times in (("Running", times_with_uplink), ("Dead", times_without_uplink)):
        in_time = sum(seconds <= MAX_RESTART_S for seconds in times)
        sys.stdout.write(
            f"| {name} | {in_time} of {len(times)} | {statistics.median(times):.2f} s | {max(times):.2f} s |\n"
        )
    return 1 if max(times_without_uplink) > MAX_RESTART_S else 0


if __name__ == "__main__":
    sys.exit(main())
