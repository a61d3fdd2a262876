"""Replaces the CA of a live fleet that trains a sealed job and serves a model, and counts the requests that fail.

    python -m bench.operations.ca_change [--kills] [--keep FOLDER]

The change follows docs/how-to/tls.md. One client asks over HTTP. Another connects to the broker for each
request, as `fogctl infer` does, with that command's default of 10 s. One node is away during the whole first step.
With --kills, the coordinator, a training agent and the broker are killed after every run of `fogctl ca`.

The exit code is 1 if a request fails, a round is lost, or a certificate of the old CA is still accepted.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import logging
import queue
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final
from unittest import mock

from msgspec.structs import replace

from bench.chaos.serving.clients import ClientLoop, infer_over_http
from bench.chaos.serving.harness import TIMEOUT_S, ServingHarness
from bench.chaos.serving.model import NAME, Rows, digest_of, expected_digest
from bench.chaos.serving.verdict import Reply, RequestRecord
from fog_common.bus.base import BusEvent, Connected, Disconnected
from fog_common.bus.mqtt import MqttBus
from fog_common.errors import FogError, Refused, Unreachable
from fog_common.identity.config import IdentityConfig
from fog_common.identity.interfaces import HolderKind
from fog_common.ids import COORDINATOR
from fog_common.wire.api.authority import CaStatus
from fog_common.wire.api.requests import ListNodes, ReadCaStatus, ReadJob, RevokeOperators, SubmitJob
from fog_learning.serving.inference.messages import InferTensor
from fog_testkit.fleets.engines import wait_until
from fog_testkit.fleets.tls import TlsFleet
from fogctl import app
from foglearn.client import Client
from foglearn.fleet.ca_folder import certificate_file
from foglearn.fleet.local_fleet import CLOUD_NODE
from foglearn.inference import InferenceClient
from foglearn.job_polling import full_status
from foglearn.settings import load_settings

SERVER: Final = "agent-1"
TRAINER: Final = "agent-2"
ABSENT: Final = "agent-3"
JOB: Final = "training"
INFER_TIMEOUT_S: Final = 10.0
PAUSE_S: Final = 0.05
MAX_RUNS: Final = 5


class CopiesFleet(TlsFleet):
    """A fleet whose edge nodes have copies of their files, as on other machines. No start issues a certificate."""

    def _identity(self, name: str, kind: HolderKind) -> IdentityConfig:
        certificate = certificate_file(name, kind)
        names = ("ca.crt", certificate, certificate.replace(".crt", ".key"))
        folder = self.broker_dir
        if name not in (COORDINATOR, CLOUD_NODE):
            folder = self.folder / f"{name}-files"
            if not folder.exists():
                copy_files(self.broker_dir, folder, names)
        return IdentityConfig(*(str(folder / name) for name in names))


class ChangeRun:
    """One change of CA on a running fleet. The operator `ben` works on another machine, and `eve` is revoked."""

    def __init__(self, fleet: TlsFleet, kills: bool = False) -> None:
        self.fleet = fleet
        self.kills = kills
        self.laptop = fleet.folder / "laptop"
        self.stolen = fleet.folder / "stolen"

    def add_operators(self, *init_options: str) -> None:
        operators = ("--operator", "ben:admin", "--operator", "eve:admin")
        # This fleet's broker keeps its user, so a private folder will do under root too.
        with mock.patch("fogctl.commands.broker._check_mosquitto_can_enter"):
            fogctl("broker", "init", "--out", str(self.fleet.broker_dir), *init_options, *operators)
        for folder in (self.laptop, self.stolen):
            names = ("fogctl-ben.yaml", "ca.crt", "operator-ben.crt", "operator-ben.key")
            copy_files(self.fleet.broker_dir, folder, names)
        if "--listen" in init_options:  # RabbitMQ gets its users from the coordinator
            self.restart_brokers()
        self.restart_coordinators()
        with self.client() as client:
            client.ask(RevokeOperators(("eve",)))

    def client(self, timeout_s: float = TIMEOUT_S) -> Client:
        return Client(load_settings(str(self.laptop / "fogctl-ben.yaml")), timeout_s=timeout_s)

    def status(self) -> CaStatus:
        with self.client() as client:
            return client.ask(ReadCaStatus())

    def restart_brokers(self) -> None:
        self.fleet.restart_broker()

    def restart_coordinators(self) -> None:
        self.fleet.kill("coordinator", signal.SIGTERM)
        self.fleet.start_coordinator()

    def complete(self, verb: str) -> None:
        """Run `fogctl ca VERB`, and do what it asks for, until it is done."""
        for _ in range(MAX_RUNS):
            result = fogctl("ca", verb, "--dir", str(self.fleet.broker_dir), "--timeout", str(TIMEOUT_S))
            steps = "\n".join(result["steps"])
            if self.kills:
                self._kill_each()
            else:
                self._follow(steps)
            if result["done"]:
                return
        raise FogError(f"`fogctl ca {verb}` is not done after {MAX_RUNS} runs: {steps}")

    def replace(self) -> None:
        """Begin the change while ABSENT is off, and let it return once all others have moved."""
        revoked_certificate = (self.fleet.broker_dir / "operator-eve.crt").read_text()
        self.complete("replace")
        check((self.fleet.broker_dir / "operator-eve.crt").read_text() == revoked_certificate, "eve has a certificate")
        copy_files(self.fleet.broker_dir, self.laptop, ("ca.crt", "operator-ben.crt"))
        fogctl("ca", "status", "--config", str(self.fleet.broker_dir / "fogctl-operator.yaml"))
        self._wait_until_all_moved_but([ABSENT])
        try:
            self.complete("finish")
        except FogError as error:
            check(f"still with the old CA: {ABSENT};" in str(error), str(error))
        else:
            raise FogError("the finish has not waited for the node that is away")
        self.fleet.start_agent(ABSENT)
        self._wait_until_all_moved_but([])

    def finish(self) -> None:
        """Finish the change, and check that the old CA is refused, also on a connection that was open."""
        stolen = load_settings(str(self.stolen / "fogctl-ben.yaml"))
        assert stolen.identity is not None
        shutil.copy(self.laptop / "ca.crt", self.stolen)  # so that the refusals are the servers', not the client's
        events = queue.SimpleQueue[BusEvent]()
        with contextlib.closing(MqttBus(stolen.broker, "stolen", events.put)) as bus:
            bus.start()
            wait_until(lambda: isinstance(events.get(timeout=TIMEOUT_S), Connected), "a connection with the old CA")
            self.complete("finish")
            wait_until(lambda: is_unknown_ca(events.get(timeout=TIMEOUT_S)), "the broker's refusal of the old CA")
        new_connection = load_settings(str(self.laptop / "fogctl-ben.yaml")).broker
        try:
            with Client(replace(stolen, broker=new_connection), timeout_s=TIMEOUT_S) as client:
                client.ask(ListNodes())
        except Refused:
            pass
        else:
            raise FogError("the coordinator accepts a request that is signed with a certificate of the old CA")
        for node in (CLOUD_NODE, ABSENT) if self.kills else (ABSENT,):
            self.fleet.kill(node)
            self.fleet.start_agent(node)
        wait_until(lambda: not self.status().trusting_old_ca, "all nodes dropping the old CA")
        with self.client() as client:
            self.fleet.wait_for_nodes(client, len(self.fleet.agents) + 1)

    def _follow(self, steps: str) -> None:
        actions = {
            "restart mosquitto": self.restart_brokers,
            "restart rabbitmq": self.restart_brokers,
            "restart the coordinator": self.restart_coordinators,
            "restart fog-coordinator": self.restart_coordinators,
        }
        for words in sorted((words for words in actions if words in steps), key=steps.index):
            actions[words]()

    def _kill_each(self) -> None:
        """Kill in the worst order, in which the coordinator has the new files before the broker."""
        self.fleet.kill("coordinator")
        self.fleet.start_coordinator()
        self.fleet.kill(TRAINER)
        self.fleet.start_agent(TRAINER)
        with contextlib.suppress(Unreachable), self.client(5.0) as client:
            client.ask(ListNodes())
        self.restart_brokers()

    def _wait_until_all_moved_but(self, names: list[str]) -> None:
        def all_moved() -> bool:
            if (waiting := self.status().waiting) and [member.name for member in waiting] != names:
                time.sleep(0.2)
                raise FogError(f"waiting for {waiting}")
            return bool(waiting) == bool(names)

        wait_until(all_moved, "the move to the new CA", TIMEOUT_S)

    def infer(self, id: str, rows: Rows) -> Reply:
        with self.client(INFER_TIMEOUT_S) as client:
            tensor = InferTensor("input", "FP32", rows.shape, rows.tobytes())
            node, answer = InferenceClient(client, NAME).infer([tensor], id, INFER_TIMEOUT_S)
        return Reply("answer", node, answer.version, digest_of(answer.outputs[0].data))

    def wait_for_rounds(self) -> None:
        with self.client() as client:
            target = client.ask(ReadJob(JOB)).round + 3
            wait_until(lambda: client.ask(ReadJob(JOB)).round >= target, "further rounds", TIMEOUT_S)

    def submit_training(self) -> None:
        job = {
            "name": JOB,
            "method": {"name": "fedavg"},
            "model": {"name": "mlp", "hidden": [8]},
            "nodes": {"select": {"names": [TRAINER]}},
            "train": {"rounds": 100_000},
        }
        with self.client() as client:
            client.ask(SubmitJob(job))
        self.wait_for_rounds()

    def check_training(self) -> int:
        """Check that the sealed job still advances and has lost no round, and return the number of its rounds."""
        self.wait_for_rounds()
        with self.client() as client:
            status = full_status(client, JOB)
        check(status.sealed, "the job is not sealed")
        rounds = [record.round for record in status.history]
        check(rounds == list(range(1, len(rounds) + 1)), "the job's history has a gap")
        return len(rounds)


class _OneServer(ServingHarness):
    """Serves the model with onnxruntime on SERVER alone."""

    def serve(self) -> None:
        self.ports = {SERVER: self.ports[SERVER]}
        self._start(SERVER)
        job = {
            "name": NAME,
            "method": {"name": "serve"},
            "model": {"registry": self._push().ref},
            "nodes": {"select": {"names": [SERVER]}},
        }
        self.fleet.wait_for_nodes(self.client, 4, TIMEOUT_S)
        self.client.ask(SubmitJob(job))
        self.wait(self._not_serving_reason)


def measure(folder: Path, kills: bool) -> dict[str, float]:
    """Run the whole change on mosquitto, and return its figures. Raise FogError or TimeoutError if it goes wrong."""
    with CopiesFleet(folder, 3, backend="standin", start_agents=False, log_level="INFO") as fleet:
        run = ChangeRun(fleet, kills)
        run.add_operators("--listen", f"127.0.0.1:{fleet.broker_config.port}")
        for node in (CLOUD_NODE, TRAINER, ABSENT):
            fleet.start_agent(node)
        with run.client() as client:
            serving = _OneServer(fleet, client, downtime_s=0.0, canary_requests=0)
            serving.serve()
        fleet.kill(ABSENT)
        run.submit_training()
        with (
            contextlib.closing(HTTPConnection("127.0.0.1", serving.ports[SERVER], TIMEOUT_S)) as connection,
            ClientLoop([partial(infer_over_http, connection, SERVER), run.infer], PAUSE_S) as loop,
        ):
            started_at = time.monotonic()
            run.replace()
            run.wait_for_rounds()
            run.finish()
            finished_at = time.monotonic()
            rounds = run.check_training()
            wait_until(lambda: not loop.unanswered_clients(finished_at), "answers after the change", TIMEOUT_S)
        metrics = {"change, s": finished_at - started_at, "rounds": rounds}
        calls = loop.take_calls()
        for number, route in enumerate(("HTTP", "MQTT")):
            metrics |= _request_metrics(route, [call for call in calls if call.client == number])
        return metrics


def _request_metrics(route: str, calls: list[RequestRecord]) -> dict[str, float]:
    failures = [call for call in calls if call.reply.digest != expected_digest(call.client, call.request_number, 1)]
    for call in failures[:5]:
        logging.getLogger(__name__).error("%s: %s", route, call.reply)
    return {
        f"{route} requests": len(calls),
        f"{route} failed": len(failures),
        f"{route} slowest, s": max(call.ended_at - call.sent_at for call in calls),
    }


def fogctl(*arguments: str) -> dict[str, Any]:
    """Run a command in this process, and return its JSON data. Raise FogError if it fails."""
    with contextlib.redirect_stdout(io.StringIO()) as output:
        code = app.run([*arguments, "--json"])
    check(code == 0, output.getvalue())
    return dict(json.loads(output.getvalue())["data"])


def copy_files(source: Path, target: Path, names: Sequence[str]) -> None:
    """Copy files, so that a reader sees each either as it was or as it will be."""
    target.mkdir(exist_ok=True)
    for name in names:
        Path(shutil.copy(source / name, target / ".draft")).replace(target / name)


def is_unknown_ca(event: BusEvent) -> bool:
    return isinstance(event, Disconnected) and "does not know the CA" in event.reason


def check(condition: object, problem: str) -> None:
    if not condition:
        raise FogError(problem)


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.operations.ca_change", description=str(__doc__).splitlines()[0]
    )
    parser.add_argument("--kills", action="store_true", help="kill coordinator, agent and broker after each step")
    parser.add_argument("--keep", type=Path, default=None, help="new folder for the fleet's state and logs; kept")
    options = parser.parse_args(arguments)
    logging.basicConfig(level="ERROR", format="%(levelname)s %(message)s")
    try:
        with tempfile.TemporaryDirectory(prefix="foglearn-ca-") as folder:
            metrics = measure(options.keep or Path(folder), options.kills)
    except (FogError, TimeoutError) as error:
        sys.stdout.write(f"VIOLATION {error}\n")
        return 1
    sys.stdout.write("".join(f"{name}: {value:.4g}\n" for name, value in metrics.items()))
    return 1 if metrics["HTTP failed"] or metrics["MQTT failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
