"""Times the first screen of `fogctl ui`, and its requests, with 1 000 machines and 100 000 records of alarms.

    python -m bench.alarms.screen

The coordinator, its journal, the broker, `fogctl ui` and Chromium are real. Stand-in agents report ten machines each,
and have no evidence, so the time ends before the curves. The exit code is 1 if any median is above a second.
"""

from __future__ import annotations

import secrets
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import Any, Final

import msgspec
from msgspec.structs import replace
from onnx import TensorProto, helper
from playwright.sync_api import sync_playwright

from bench.scale.agents import StandInAgent
from bench.scale.live import TIMEOUT_S, LiveFleet
from bench.scale.swarm import Swarm
from bench.web_page import _fogctl_ui
from fog_agent.daemon.effects import SendControl
from fog_agent.daemon.messaging import OutgoingMessage
from fog_common.wire.api.requests import ApiRequest, ListAlarms, ListMachines, ReadAttention, SubmitJob
from fog_common.wire.serving.alarms import REPORT_EVERY_S, AlarmReport, MachineId, MachineReport, WatchReport
from fog_coordinator.alarms.records import MAX_RECORDS, TABLE, AlarmRecord, Part
from fog_coordinator.shell.journal import Journal
from fog_coordinator.state.effects import JournalRow
from fogctl.serving_job import serving_spec
from fogctl.web.app import POLL_PERIOD_S
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.registry import push_model

NODES: Final = 100
MACHINES: Final = tuple(MachineId("pump", series=str(number)) for number in range(10))
OPEN_ALARMS: Final = 1000
REQUESTS: Final[tuple[ApiRequest[Any], ...]] = (ListAlarms("all"), ListMachines(), ReadAttention())
RUNS: Final = 7
BOUND_S: Final = 1.0
PAINTED_MS: Final = """window.painted = new Promise(done => {
    const look = () => document.querySelector('.alarm-cards article') && document.querySelector('.machines a')
        ? setTimeout(() => done(performance.now())) : requestAnimationFrame(look);
    look();
})"""


class WatchingAgent(StandInAgent):
    def __init__(self, number: int) -> None:
        super().__init__(number, f"pi-{number}", "edge", "hall", time.monotonic())
        self.core.profile = replace(
            self.core.profile, onnx=True, sources={"pump": "mqtt"}, evidence_viewers=("operator",)
        )
        self._report_at = 0.0

    def take_outgoing(self, now: float) -> Iterator[OutgoingMessage]:
        yield from super().take_outgoing(now)
        if self._desired is not None and now >= self._report_at:
            self._report_at = now + REPORT_EVERY_S
            machines = tuple(MachineReport(machine, "normal", 0.4) for machine in MACHINES)
            worker = WatchReport(self._desired.job, self._incarnation, "", "", machines)
            yield from self.exchange.messages_for(SendControl(AlarmReport(self.core.node, 1, (worker,))))


def _alarm_rows() -> Iterator[JournalRow]:
    """One alarm a minute, from the machines in turn."""
    first_at = time.time() - 60 * MAX_RECORDS - 3600
    for number in range(1, MAX_RECORDS + 1):
        node, at = f"pi-{number % NODES}", first_at + 60 * number
        record = AlarmRecord(
            number=number,
            kind="anomaly",
            machine=MACHINES[number // NODES % len(MACHINES)].full_name(node, "hall"),
            node=node,
            site="hall",
            model="pumps",
            started_at=at,
            ended_at=at + 30,
            peak=13.0,
            causes=("flow",),
            parts=(Part(node, f"episode-{number}", 1, 1, at + 30),),
            due_message="",
            verdict="normal" if number <= MAX_RECORDS - OPEN_ALARMS else None,
        )
        yield JournalRow(TABLE, (number,), msgspec.msgpack.encode(record))


def _model() -> bytes:
    tensor = helper.make_tensor_value_info
    graph = helper.make_graph(
        [
            helper.make_node("ReduceMax", ["input"], ["score"], axes=[1], keepdims=0),
            helper.make_node("Cast", ["score"], ["anomaly"], to=TensorProto.BOOL),
        ],
        "pumps",
        [tensor("input", TensorProto.DOUBLE, ["N", 1])],
        [tensor("score", TensorProto.DOUBLE, ["N"]), tensor("anomaly", TensorProto.BOOL, ["N"])],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    helper.set_model_props(model, {"features": '["flow"]'})
    return bytes(model.SerializeToString())


def _screen_times(live: LiveFleet) -> Iterator[float]:
    """Yield the seconds from opening the page, with nothing cached, until its cards and tiles are painted."""
    token = secrets.token_hex(16)
    with _fogctl_ui(live, token) as url, sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=shutil.which("chromium-headless-shell") or shutil.which("chromium"),
            args=["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
        )
        for _ in range(RUNS):
            with browser.new_page(viewport={"width": 1440, "height": 900}) as page:
                page.add_init_script(f"sessionStorage.token = '{token}'; {PAINTED_MS}")
                time.sleep(POLL_PERIOD_S)  # lets the web server's cached answers expire
                page.goto(url)
                yield page.evaluate("painted") / 1000


def measure() -> dict[str, list[float]]:
    times: dict[str, list[float]] = {}
    with tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder:
        (state := Path(folder, "coordinator")).mkdir()
        with closing(Journal.in_folder(state)) as journal:
            journal.write(tuple(_alarm_rows()), 0.0)
        with (
            LocalFleet(Path(folder), 0, broker="mosquitto", backend="standin", start_agents=False) as fleet,
            fleet.client(timeout_s=TIMEOUT_S) as client,
        ):
            live = LiveFleet(fleet, Swarm(fleet.broker_config, 0))
            live.swarm.agents = [WatchingAgent(number) for number in range(NODES)]
            with live.swarm:
                live.seconds_until(live.all_online)
                push_model(client, "pumps", _model())
                client.ask(SubmitJob(serving_spec("pumps", (), "float32", None, (), sources=["pump"])))
                all_normal = ["normal"] * NODES * len(MACHINES)
                live.seconds_until(lambda: [each.state for each in client.ask(ListMachines()).machines] == all_normal)
                assert client.ask(ListAlarms("all")).total == MAX_RECORDS
                for request in REQUESTS * RUNS:
                    started_at = time.monotonic()
                    client.ask(request)
                    times.setdefault(request.command, []).append(time.monotonic() - started_at)
                return times | {"first screen": list(_screen_times(live))}


if __name__ == "__main__":
    results = measure()
    for name, seconds in results.items():
        sys.stdout.write(f"{name:14} median {median(seconds):.2f} s, slowest of {RUNS} {max(seconds):.2f} s\n")
    sys.exit(any(median(seconds) > BOUND_S for seconds in results.values()))
