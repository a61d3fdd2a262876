"""Measures how soon a revoked operator is refused, on each path by which it can reach the fleet.

    python -m bench.operations.revocation [mosquitto] [unmanaged] [rabbitmq]

The operator `ben` uses all paths at once, each with a connection that was open before. Then an admin runs
`fogctl operator revoke ben`. A path's times run from that command's entry in the audit log until the path has served
ben for the last time, and until it has reported a refusal. "unmanaged" is a mosquitto that goes on letting ben in, as a
hosted broker would.
"""

from __future__ import annotations

import io
import json
import logging
import os
import signal
import struct
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, redirect_stdout
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace
from onnx import TensorProto, helper

from fog_common.errors import FogError, Refused
from fog_common.files.store import MemoryFileStore
from fog_common.system.ports import HOST
from fog_common.wire.api.requests import ListJobs, ReadAudit, SubmitJob
from fog_learning.serving.inference.messages import InferTensor
from fog_testkit.fleets.tls import TlsFleet
from fogctl import app
from foglearn.client import Client
from foglearn.data_stats import data_stats
from foglearn.files import fetch_into, upload
from foglearn.fleet import broker_folder
from foglearn.fleet.broker import Broker
from foglearn.fleet.broker_folder import Member
from foglearn.inference import InferenceClient
from foglearn.job_polling import wait_until_serving
from foglearn.labelling import Labeller
from foglearn.registry import Registry
from foglearn.settings import load_settings

TARGET_S: Final = 5.0
TIMEOUT_S: Final = 120.0
BEN: Final = Member("ben", "operator", role="submit")
NODE: Final = "agent-1"
FOGCTL: Final = (str(Path(sys.executable).with_name("fogctl")),)
FLEET_OPTIONS: Final[dict[str, Any]] = {"backend": "standin", "start_agents": False}
ROW: Final = (InferTensor("input", "FP32", (1, 3), struct.pack("<3f", 1, 2, 3)),)


class FleetWithBen(TlsFleet):
    def _start_broker(self, kind: str, port: int = 0) -> Broker:
        broker = super()._start_broker(kind, port)
        broker_folder.write_fleet_folder(self.broker_dir, f"{HOST}:{self.broker_config.port}", self.fleet, [BEN])
        os.kill(broker.pid, signal.SIGHUP)
        return broker


@contextmanager
def running_fleet(broker: str) -> Iterator[TlsFleet]:
    if broker == "rabbitmq":
        from fog_testkit.fleets.cluster import cluster_fleet

        with cluster_fleet(1, [BEN], **FLEET_OPTIONS) as cluster:
            yield cluster
        return
    options = {"dynamic_security": broker == "mosquitto"}
    with (
        tempfile.TemporaryDirectory() as folder,
        FleetWithBen(Path(folder), 1, coordinator_options=options, **FLEET_OPTIONS) as fleet,
    ):
        yield fleet


def serve_model(fleet: TlsFleet, admin: Client) -> None:
    """Start a node that has a data set, serves the model `m`, and lets ben label its examples."""
    (data := fleet.folder / "readings").mkdir()
    (data / "train.csv").write_text("x,label\n" + "".join(f"{row * 7 % 31 / 10},{row % 2}\n" for row in range(200)))
    policy = {"capture": {"models": ["m"], "labellers": [BEN.name]}}
    fleet.start_agent(NODE, backend="torch", policy=policy, datasets={"readings": str(data)})
    ends = [helper.make_tensor_value_info(name, TensorProto.FLOAT, ["rows", 3]) for name in ("input", "output")]
    graph = helper.make_graph([helper.make_node("Softmax", ["input"], ["output"])], "m", ends[:1], ends[1:])
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    (file := fleet.folder / "m.onnx").write_bytes(model.SerializeToString())
    Registry(admin).push(file, classes=["a", "b", "c"])
    fleet.wait_for_nodes(admin, 1)
    job = admin.ask(SubmitJob({"name": "s", "method": {"name": "serve"}, "model": {"registry": "m"}})).job
    wait_until_serving(admin, job, lambda text: None, TIMEOUT_S)


class Probe:
    """Uses one path again and again. `use` raises Refused if it is refused, and another FogError if it fails."""

    def __init__(self, use: Callable[[], object], pause_s: float = 0.1) -> None:
        self._use = use
        self._pause_s = pause_s
        self.served = threading.Event()
        self.refused = threading.Event()
        self.served_at = self.refused_at = 0.0
        self.refusal = self.failure = ""

    def run(self, stop: threading.Event) -> None:
        while not stop.wait(self._pause_s):
            try:
                self._use()
                self.on_served()
            except Refused as error:
                self.refused_at = self.refused_at or time.time()
                self.refusal = self.refusal or str(error)
                self.refused.set()
            except FogError as error:
                self.failure = str(error)

    def on_served(self) -> None:
        self.served_at = time.time()
        self.served.set()


def download_probe(client: Client, digest: str) -> Probe:
    """Return a probe that downloads slowly, so that the revocation finds it in the middle of the file."""

    class SlowStore(MemoryFileStore):
        def append(self, *arguments: Any, **options: Any) -> Any:
            probe.on_served()
            time.sleep(0.05)
            return super().append(*arguments, **options)

    probe = Probe(lambda: fetch_into(client, digest, SlowStore()))
    return probe


def web_probe(stack: ExitStack, config: Path, *command: str) -> Probe:
    """Start the web server of a command, and return a probe that asks it for the jobs as an open page does."""
    arguments = [*FOGCTL, *command, "--no-browser", "--config", str(config)]
    server = stack.enter_context(
        subprocess.Popen(arguments, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    )
    stack.callback(server.terminate)
    assert server.stdout is not None
    link = next(line for line in server.stdout if line.startswith("http://"))
    url, _, code = link.strip().partition("&")[0].partition("#code=")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def call(name: str, token: str = "", body: bytes | None = None) -> Any:
        request = urllib.request.Request(f"{url}api/v1/{name}", body, {"Authorization": f"Bearer {token}"})
        try:
            with opener.open(request, timeout=TIMEOUT_S) as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            raise (Refused if error.code == 403 else FogError)(json.load(error)["error"]["message"]) from None

    token = call("login", body=json.dumps({"code": code}).encode())["token"]
    return Probe(lambda: call("job.list", token))


def open_probes(stack: ExitStack, fleet: TlsFleet, digest: str) -> dict[str, Probe]:
    config = fleet.broker_dir / BEN.file
    settings = load_settings(str(config))
    reader, downloader, asker, labelling, measuring = (stack.enter_context(Client(settings, 30.0)) for _ in range(5))
    unsigned = stack.enter_context(Client(replace(settings, identity=None), 30.0))
    model = InferenceClient(asker, "m")
    labeller = Labeller()

    def look_at_examples() -> None:
        if problems := [node.problem for node in labeller.examples(labelling, "m").nodes if node.problem]:
            raise FogError(problems[0])

    return {
        "signed read": Probe(lambda: reader.ask(ListJobs())),
        "unsigned read": Probe(lambda: unsigned.ask(ListJobs())),
        "download": download_probe(downloader, digest),
        "inference": Probe(lambda: model.infer(ROW, deadline_s=2.0)),
        "labelling": Probe(look_at_examples),
        "data stats": Probe(lambda: data_stats(measuring, "readings"), pause_s=0.5),
        "fogctl ui": web_probe(stack, config, "ui", "--port", "0"),
    }


def measure(fleet: TlsFleet, quick: bool = False) -> dict[str, Any]:
    """Revoke ben, and return the command's reply and, for each path, its seconds and the text of its refusal.

    The probes go on for a while after the last refusal, in case a path serves ben again. `quick` skips that, downloads
    a smaller file, and leaves out `fogctl label`, which has the same server as `fogctl ui`.
    """
    stop = threading.Event()
    with ExitStack() as stack:
        admin = stack.enter_context(fleet.client(TIMEOUT_S))
        serve_model(fleet, admin)
        probes = open_probes(stack, fleet, upload(admin, bytes((2 if quick else 32) << 20)).digest)
        if not quick:
            probes["fogctl label"] = web_probe(stack, fleet.broker_dir / BEN.file, "label", "m")
        pool = stack.enter_context(ThreadPoolExecutor(len(probes)))
        stack.callback(stop.set)
        runs = [pool.submit(probe.run, stop) for probe in probes.values()]
        for name, probe in probes.items():
            assert probe.served.wait(TIMEOUT_S), f"{name} did not work: {probe.refusal or probe.failure}"
        started_at = time.time()
        admin_config = fleet.broker_dir / Member("operator", "operator").file
        with redirect_stdout(io.StringIO()) as output:
            assert app.run(["operator", "revoke", BEN.name, "--json", "--config", str(admin_config)]) == 0
        reply = json.loads(output.getvalue())["data"]
        command_s = time.time() - started_at
        revoked_at = next(entry.at for entry in admin.ask(ReadAudit()).entries if entry.verb == "operator.revoke")
        for name, probe in probes.items():
            assert probe.refused.wait(TIMEOUT_S), f"{name} was never refused: {probe.failure}"
        time.sleep(0 if quick else 2 * TARGET_S)
        stop.set()
        for run in runs:
            run.result()
    paths = {
        name: {
            "last_served_s": round(probe.served_at - revoked_at, 2),
            "refused_s": round(probe.refused_at - revoked_at, 2),
            "refusal": probe.refusal,
        }
        for name, probe in probes.items()
    }
    return {"start_s": revoked_at - started_at, "command_s": command_s, "reply": reply, "paths": paths}


def main() -> int:
    logging.disable(logging.ERROR)  # ben's connections log each refused subscription
    slowest_s = 0.0
    lines = []
    for broker in sys.argv[1:] or ("mosquitto", "unmanaged"):
        with running_fleet(broker) as fleet:
            result = measure(fleet)
        lines.append(
            f"{broker}: fogctl revoked after {result['start_s']:.2f} s and ended after {result['command_s']:.2f} s; "
            f"barred: {result['reply']['barred']}, unconfirmed: {result['reply']['unconfirmed']}"
        )
        for name, path in result["paths"].items():
            slowest_s = max(slowest_s, path["last_served_s"], path["refused_s"])
            times = f"last served {path['last_served_s']:5.2f} s, refused {path['refused_s']:5.2f} s"
            lines.append(f"  {name:14} {times}: {path['refusal'][:50]}")
    lines.append(f"slowest: {slowest_s} s (target: at most {TARGET_S:g} s)")
    sys.stdout.write("\n".join(lines) + "\n")
    return int(slowest_s > TARGET_S)


if __name__ == "__main__":
    sys.exit(main())
