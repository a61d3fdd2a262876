"""The screens of fogctl at 80 and 120 columns, and the keys that it prints with `--json`, against tests/golden/screens.

`make screens` records them anew. The fleet is simulated and its ops are stand-ins, so the figures show the layout and
say nothing about learning.
"""

from __future__ import annotations

import io
import json
import os
import re
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
import typer
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace
from tools.reference import cli

from fog_agent import app as agent
from fog_common.wire.api.alarms import Delivery
from fog_common.wire.api.logs import WorkerLog
from fog_common.wire.api.recordings import NodeRecordings, RecordingReport
from fog_common.wire.api.requests import ReadJob
from fog_common.wire.data.examples import OrderContent
from fog_common.wire.data.recordings import ENDS_EARLY, RecordedDataset, RecordingState
from fog_common.wire.serving.alarms import AlarmReport, Episode, MachineId
from fog_common.wire.serving.monitoring import DriftState
from fog_coordinator.api import serving_status
from fog_coordinator.planning.planner import model_spec_of
from fog_coordinator.shell import app as coordinator
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_lab.papers.base import Experiment, ExperimentOutcome, ResultTable, TableRow
from fog_learning.job.sections import JobFile
from fog_sim.costs import OpCosts, model_costs
from fog_sim.links import Fleet, LinkModel, NodeModel
from fog_sim.shape import NodeSpec
from fog_sim.world import Simulation
from fog_testkit.standins.integers import StandinBackend
from fogctl.commands.doctor import Check
from fogctl.parser import app
from foglearn.demo.retraining_loop import Accuracies, DemoResult
from support.announcing_fleet import AnnouncingFleet
from support.data_stats import DirectStatsClient, write_skewed_tables
from support.drift import DriftWorld, alarm
from support.few import tiered_cases
from support.learning_fleet import FAST, LearningWorld
from support.loops import LOOP, LoopWorld, MonitoredNode
from support.paths import ROOT, TESTS
from support.predicting import write_result
from support.rollouts import RolloutWorld
from support.serving import ServingWorld
from support.terminal import SimClient, Terminal
from support.watched_fleet import WatchedWorld

GOLDEN = TESTS / "golden" / "screens"
NODES = [
    NodeSpec("pi-1", "edge", "hall-1"),
    NodeSpec("pi-2", "edge", "hall-1"),
    NodeSpec("camera-north-gate", "thing", "yard"),
]
FLEET = Fleet(link=LinkModel(up_bytes_s=2e6, down_bytes_s=2e6, latency_s=0.005), node=NodeModel(flops=1e7))
JOB = "model: {name: mlp}\ndata: {name: digits}\ntrain: {rounds: 6}\n"
FILES = {
    "digits.yaml": "name: digits\nmethod: {name: fedavg, local_steps: 20}\nbudgets: {time_s: 600}\n" + JOB,
    "cut.yaml": "name: cut\nmethod: {name: fcddt, cut: auto}\nplacement: {objective: latency}\n"
    + JOB.replace("mlp", "cnn"),
    "fog.yaml": "name: fog\nmethod: {name: fog}\n" + JOB,
    "typo.yaml": "name: typo\nmethod: {name: fedavg, local_step: 20}\n" + JOB,
}
PYTHON_REPR = re.compile(r"""\b[A-Z]\w+\(\w+=|<[\w.]+ object at |"[\[({]+'|"(np\.\w+|array|\w*Path)\(""")
UNRECORDED = {
    "broker crl": "needs a coordinator with a CA (tests/e2e/test_tls.py)",
    "ca replace": "needs a coordinator with a CA (tests/broker/test_ca_commands.py)",
    "ca status": "needs a coordinator with a CA (tests/broker/test_ca_commands.py)",
    "ca finish": "needs a coordinator with a CA (tests/broker/test_ca_commands.py)",
    "demo": "starts real processes; it prints the screen of `submit --wait`",
    "loop demo": "starts real processes (tests/e2e/test_retraining.py)",
    "enroll": "prints random keys, in lines for a shell (tests/e2e/test_joining.py)",
    "ui": "prints a random link, and keeps running (tests/e2e/test_web_page.py)",
    "label": "prints a random link, and keeps running (tests/e2e/test_web_labels.py)",
    "job plot": "prints the name of its picture",
}


def backend(job: JobFile, slots: dict[str, int], roster_size: int, **_: Any) -> tuple[StandinBackend, OpCosts]:
    """Stand-in ops with the FLOPs and the bytes of the job's model."""
    spec = model_spec_of(job)
    return StandinBackend(job, slots, roster_size, size=spec.parameters // 2), model_costs(job, spec, 359, roster_size)


def running(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """A fleet before its first job, and while a round waits for a slow node."""
    client = terminal.client
    terminal.run_commands(
        "job list",
        "topology",
        "topology fog.yaml",
        "plan digits.yaml",
        "plan cut.yaml",
        "plan fog.yaml",
        "submit digits.yaml",
    )
    while client.ask(ReadJob("digits")).round < 4:
        client.wait(0.5)
    client.world.nodes["pi-2"].slowness *= 30
    terminal.run_commands("submit fog.yaml --name digits-in-clusters", "top --once")
    client.wait(5.0)
    terminal.run_commands(
        "job list", "job status digits", "job status digits-in-clusters", "node show pi-1", "topology digits"
    )
    terminal.run_commands("job watch digits --at-most 0", code=5)
    terminal.run_commands(
        "job cancel digits-in-clusters --yes",
        "job pause digits",
        "job status digits",
        "job resume digits",
        request_delay_s=1.0,
    )
    client.world.nodes["camera-north-gate"].power_loss(silent=False)
    terminal.run_commands(
        "node drain pi-1",
        "node set pi-2 --tier edge --site hall-2",
        "node list",
        "job status digits",
        "audit",
        request_delay_s=2.0,
    )


def ended(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """Jobs that finish or are stopped, and what can be read of them."""
    terminal.run_commands("submit digits.yaml --wait", request_delay_s=1.0)
    terminal.run_commands(
        "submit digits.yaml --name sampled --set participation.count=2 --set train.rounds=100 --set "
        "evaluation.where=federated"
    )
    terminal.client.wait(15.0)
    terminal.run_commands("job stop sampled", request_delay_s=1.0)
    terminal.run_commands("job list", "job status digits", "job logs digits")
    terminal.run_commands("job history digits", "job compare digits sampled", "job nodes sampled")
    lines = (
        "1970-01-01 00:00:04 INFO worker pi-1/digits: a simulated node has no log, so this long line stands for one",
    )
    monkeypatch.setattr(
        "fogctl.commands.logs._fetch_worker_log", lambda *_: WorkerLog(job="digits", node="pi-1", lines=lines)
    )
    monkeypatch.setattr("fogctl.commands.node_logs.RemoteAgentLog.last_lines", lambda *_: list(lines))
    terminal.run_commands("job logs digits --node pi-1", "node logs pi-1")
    written = {
        "numbers": {"accuracy": 0.9722, "loss": 0.0311},
        "weights": "digits.safetensors",
        "metrics": "digits.json",
    }
    monkeypatch.setattr("foglearn.result.fetch_result", lambda *_: written)
    terminal.client.world.nodes["pi-2"].stop()
    terminal.run_commands(
        "job result digits",
        "job rm --state finished --dry-run",
        "job rm digits --yes",
        "node set 'pi-*' --label line=3 --dry-run",
        "node admit --dry-run",
        "node list",
        "node rm pi-2",
        "node revoke pi-1",
        "node list",
        "operator revoke ben --force",
        "operator list",
        request_delay_s=5.0,
    )


def asynchronous(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """Rounds that close with the updates of any two nodes."""
    keys = "--set rounds.mode=async --set rounds.buffer=2 --set rounds.max_staleness=4 --set train.rounds=6"
    terminal.run_commands(f"plan digits.yaml {keys}", f"submit digits.yaml {keys}")
    terminal.client.world.run("digits", 600.0)
    terminal.run_commands("job status digits", "job history digits --order", "job nodes digits")


def automatic(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """A tree that is chosen from the links, and what each node is worth."""
    keys = (
        "--set topology=auto --set contributions=shapley --set placement.objective=bytes --set "
        "placement.roles.server.tier=[cloud]"
    )
    terminal.run_commands(f"plan fog.yaml {keys}", f"submit fog.yaml {keys}", "topology fog", "job contributions fog")
    terminal.client.world.run("fog", 600.0)
    terminal.run_commands("job contributions fog", "submit digits.yaml")
    terminal.run_commands("job contributions digits", code=4)


def registry(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """The versions of a job and of a pushed file."""
    world = terminal.client.world
    terminal.run_commands("model --help", "model list", "submit digits.yaml --set train.rounds=1")
    world.run("digits", 600.0)
    Path("gate.onnx").write_bytes(b"standin")
    terminal.run_commands(
        "model push gate.onnx",
        "model tag digits:1 stable",
        "model pull digits:stable",
        "model pull digits --onnx",
        request_delay_s=1.0,
    )
    terminal.run_commands(
        "model list",
        "model show digits",
        "model show gate",
        "model export digits --precision float32",
        "model rm '*' --dry-run",
        "model rm gate:1 --yes",
    )


def asking(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """Requests to a model that is served."""
    terminal.client = SimClient(ServingWorld().serve())
    Path("rows.csv").write_text("1,2,3,4\n0,0.5,-7,2\n")
    Path("short.json").write_text("[1, 2, 3]")
    terminal.run_commands("infer m rows.csv --node node-2")
    terminal.run_commands("infer m short.json", code=2)
    terminal.run_commands("device list", "device add cam-1 --site hall", "device add cam-2 cam-3")
    terminal.run_commands("device add node-1", code=2)
    terminal.client.world.nodes["node-3"].power_loss(silent=False)
    terminal.client.wait(1.0)
    terminal.run_commands("device revoke cam-2", "device list")


def statistics(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """The tables of three nodes, two of which are odd. Simulated nodes have no files, so their readers are asked
    directly.
    """
    monkeypatch.setattr(terminal, "client", DirectStatsClient(write_skewed_tables(Path())))
    terminal.run_commands(
        "data stats machines",
        "data stats machines --column pressure",
        "data stats machines --column label --format skip_rows=0",
    )
    terminal.run_commands(
        "data stats machine", "data stats machines --column presure", "data stats machines --format decimal", code=2
    )


def data_sets(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """A table on three nodes, one of which is offline, and a recording that is under way."""
    fleet = AnnouncingFleet({node: {"machines": path} for node, path in write_skewed_tables(Path()).items()})
    fleet.summary_fields["pi-3"] = {"state": "offline"}
    running = RecordingState(number=1, state="recording", left_s=3600)
    fleet.recorded["pi-1"] = RecordedDataset(name="day", source="pump", kind="sensor", recordings=(running,))
    monkeypatch.setattr(terminal, "client", fleet)
    terminal.run_commands("data list")


def recordings(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """A recording from its start to its deletion. Simulated nodes have no sources, so their answers are given."""

    def answer_with(*states: RecordingState, usable: bool = False) -> None:
        dataset = RecordedDataset(
            name="day", source="pump", kind="sensor", usable=usable, quantities=("flow", "heat"), recordings=states
        )
        report = RecordingReport(nodes=(NodeRecordings(node="pi-1", datasets=(dataset,) if states else ()),))
        monkeypatch.setattr("fogctl.commands.recordings.ask_recorders", lambda *_: report)

    running = RecordingState(number=1, state="recording", duration_s=86_400, left_s=86_390, count=20, size_bytes=1000)
    answer_with(replace(running, reason=f"{ENDS_EARLY}, after about 11 hours"))
    terminal.run_commands("data record pump --as day --for 24h")
    running = replace(running, left_s=3600, count=165_600, size_bytes=8_280_000)
    answer_with(running)
    terminal.run_commands("data recordings")
    answer_with(replace(running, state="stopped", left_s=0, reason="ada has stopped it"), usable=True)
    terminal.run_commands("data stop day")
    answer_with()
    terminal.run_commands("data rm day --yes")


def serving(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """A serving job from its plan to its end. Simulated nodes have no HTTP, so they are given a URL."""
    terminal.client = SimClient(world := ServingWorld())
    world.nodes["node-3"].profile = replace(world.nodes["node-3"].profile, onnx=False)
    world.nodes["node-1"].profile = replace(world.nodes["node-1"].profile, torch=False)
    world.wait(3.0)
    monkeypatch.setattr(
        serving_status,
        "serving_state",
        lambda *given: (state := serving_state(*given)) and replace(state, url="http://127.0.0.1:8000"),
    )
    Path("serve.yaml").write_text((ROOT / "examples" / "serve.yaml").read_text())
    world.add_model(name="digits")
    terminal.run_commands("serve digits --on tier=egde", "sim serve.yaml", code=2)
    terminal.run_commands("validate serve.yaml", "plan serve.yaml", "serve digits --on tier=edge", request_delay_s=0.5)
    world.answering_versions("serve-digits")
    world.wait(10.0)
    terminal.run_commands(
        "job status serve-digits", "job list", "top --once", "node show node-1", "topology serve-digits"
    )
    terminal.run_commands("job history serve-digits", code=4)
    terminal.run_commands(
        "job pause serve-digits",
        "job resume serve-digits",
        "job stop serve-digits",
        "job logs serve-digits",
        request_delay_s=3.0,
    )


def rollouts(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """A version that disagrees, one that passes, and one that gets no requests."""
    world = RolloutWorld("node-2")
    terminal.client = SimClient(world)
    for content in (b"standin:contrary", b"third"):
        world.add_model(content)
    terminal.run_commands("rollout m")
    terminal.run_commands("rollout m:3 --canary 10", "rollout m:3 --abort", code=2)
    terminal.run_commands("rollout m:2 --min-requests 20", request_delay_s=1.0, code=1)
    world.nodes["node-3"].power_loss(silent=False)
    terminal.run_commands(
        "rollout m", "rollout m:3 --canary 10% --min-requests 20", "rollout m --rollback", request_delay_s=1.0
    )
    world.busy_nodes = ()
    terminal.run_commands("rollout m:3", request_delay_s=5.0, code=5)
    terminal.run_commands("rollout m --promote", request_delay_s=1.0)
    world.delete_file(b"first")
    terminal.run_commands("rollout m --rollback", request_delay_s=1.0, code=1)


def loops(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node drifts, labels arrive, and a person promotes the new version."""
    terminal.client = SimClient(world := LoopWorld(monkeypatch))
    world.report("node-2", drift=DriftState("drifting", 9, 0.4, "heat"))
    Path("loop.yaml").write_text(json.dumps(LOOP | {"gate": {}}))
    terminal.run_commands("validate loop.yaml", "loop status", "loop start loop.yaml", request_delay_s=5.0)
    world.report_labels(100)
    world.wait(60.0)
    terminal.run_commands("status", "job status s", "loop status", request_delay_s=1.0)
    terminal.run_commands("rollout m --promote", "loop stop m", request_delay_s=1.0)
    terminal.run_commands("rollout m:1 --min-labels 10", "rollout m:1 --gate labels --min-agreement 5%", code=2)


def drift(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """One node's inputs change, another's camera goes black, and a person accepts the change."""
    learning = DriftState("learning", 9, 0.1, "heat", 0.0, learning_left_s=13 * 86_400)
    drifts = {"node-1": learning, "node-2": alarm(), "node-3": alarm("black")}
    terminal.client = SimClient(DriftWorld(monkeypatch).serve().report(drifts))
    terminal.run_commands("status")
    terminal.run_commands("alarms", "alarms show 1", "drift m", "job status s", "drift m --accept", request_delay_s=1.0)
    terminal.run_commands("drift m --accept", code=4)
    terminal.run_commands("drift m --forget --node node-3", "drift", request_delay_s=1.0)


def alarms(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """One pump clogs, another's sensor dies, and a third node lacks the consent."""
    world = WatchedWorld(monkeypatch, Path.cwd(), withholding=True)
    world.run_pump("c", None, 30)
    world.run_pump("a", 13.0, 40)
    node = world.node_of("a")

    def evidence(_, client, alarm, erase=False):
        return node.service.show("erase" if erase else "evidence", OrderContent(episodes=alarm.episodes), node.now)

    monkeypatch.setattr("foglearn.labelling.Labeller.evidence", evidence)
    terminal.client = SimClient(world)
    terminal.run_commands("status", "alarms list", "alarms machines", "alarms show 2", "alarms ack 2")
    terminal.run_commands("alarms close 2 --fault clog", "alarms erase 2", "alarms forget c")
    terminal.run_commands("alarms silence a --for 2h", "alarms set b --threshold 2", request_delay_s=2.0)
    terminal.run_commands("alarms test", code=2)
    now, trend = world.kernel.now, "heat has risen, and the distance has doubled in 6 days"
    fields = {"model": "m", "version": 1, "machine": MachineId("pump", "a"), "started_at": now, "recurred_at": now}
    slow = Episode(key="k", revision=1, kind="slow", change=7, peak=2.1, causes=("heat",), reason=trend, **fields)
    node.send(AlarmReport("node-1", 1, episodes=(slow,)))
    world.wait(3)
    terminal.run_commands("alarms show 3", "alarms release 3")


def watches(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three pumps are learned, and one then runs faster."""
    world = LearningWorld(monkeypatch, Path.cwd())
    terminal.client = SimClient(world)
    terminal.run_commands("watch pump --name m --learn 5m", "alarms machines", request_delay_s=1.0)
    world.run_until(lambda: world.watch_status.state == "watching")
    world.run_pumps(20, a=FAST)
    number = world.alarms()[-1].number
    terminal.run_commands("alarms list", f"alarms close {number} --normal")
    world.run_until(lambda: world.alarm(number).effect == "learned")
    world.run_pumps(20)
    terminal.run_commands(f"alarms reopen {number}", "alarms relearn a", "watch", "watch pump --stop")


def modules(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """A module is signed and pushed; no node trusts its key."""
    monkeypatch.setattr(Ed25519PrivateKey, "generate", lambda: Ed25519PrivateKey.from_private_bytes(bytes(32)))
    Path("gait.py").write_text("class Net: ...\n")
    Path("walk.yaml").write_text("name: walk\nmethod: {name: fedavg}\nmodel: {module: gait}\n")
    terminal.run_commands(
        "model key --new --key ada.pem", "model push --module gait.py --factory Net --key ada.pem", "submit walk.yaml"
    )
    terminal.run_commands("model list", "model show gait")
    terminal.run_commands("job status walk", request_delay_s=30.0)


def catalogue(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands that describe the program."""
    terminal.run_commands(
        "--help",
        "job --help",
        "methods list",
        "methods show fedavg",
        "architectures list",
        "architectures show lenet5",
        "paper list",
    )
    terminal.run_commands("docs xyzzy", "servee", code=2)


def local(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands without a coordinator; findings that depend on the machine are given."""
    terminal.run_commands("validate digits.yaml", "architectures init digits.yaml first.safetensors")
    terminal.run_commands("validate typo.yaml", "validate examples/digits.yaml", code=2)
    monkeypatch.setattr(
        "foglearn.bundled_files.BUNDLED_PATHS", ("examples/digits.yaml", "deploy/prometheus/alerts.yml")
    )
    terminal.run_commands("examples")
    Path("examples/digits.yaml").write_text("name: mine\n")
    terminal.run_commands("examples", "new mine --template sklearn")
    monkeypatch.setattr("fog_sim.costs.torch_backend", backend)
    monkeypatch.setattr("fogctl.commands.broker._check_mosquitto_can_enter", lambda folder: None)
    monkeypatch.setattr("fogctl.commands.broker._mosquitto_command", lambda: "mosquitto")
    terminal.run_commands("sweep fog.yaml --grid train.rounds=1,2 --seeds 2 --links sites --fresh")
    terminal.run_commands(
        "sim fog.yaml --links sites", "broker init --listen 192.0.2.1 --out broker --node pi-1 --device cam-1"
    )
    advice = "fine for a test on one machine; for a network use the files of `fogctl broker init`"
    monkeypatch.setattr("fogctl.commands.doctor.check_machine", lambda: [Check("python", "ok", "3.12.1, 64 bit")])
    monkeypatch.setattr(
        "fogctl.commands.doctor.check_fleet",
        lambda _: [Check("access list", "warning", "anybody may send in anybody's name", advice)],
    )
    write_result(Path.cwd())
    Path("rows.csv").write_text("at,noise,label\n100000002,0,warm\n99999999,0,warm\n")
    note = "a note that is too long to stand beside the figures on a narrow terminal"
    outcome = ExperimentOutcome(
        rows=[
            TableRow(row="4 nodes", column=column, paper=1.0, ours=2.0, std=0.5, unit="ms", note=text)
            for column, text in (("A", note), ("B", ""))
        ],
        tables=[
            ResultTable(
                "A wide table", ["nodes", *(f"bytes of method {name}" for name in "ABCDE")], [["4", *["1,000"] * 5]]
            )
        ],
        setting={"seeds": 2},
        findings=[f"Made up for the layout, with {note}."],
    )
    monkeypatch.setattr(Experiment, "run", lambda *_: outcome)
    team = {
        "name": "team",
        "method": {"name": "marl", "agents": 2, "environment": {"name": "uav", "radius": 99, "requests": 1}},
        "model": {"name": "mlp"},
    }
    Path("team.json").write_text(json.dumps({"status": {"spec": team}}))
    parts = (f"SN{number},{number * 7 % 31 / 10},{'bad' if number % 3 else 'good'}\n" for number in range(60))
    Path("parts.csv").write_text("serial,width,verdict\n" + "".join(parts))
    monkeypatch.setattr("fogctl.marl_replay._load_policy", lambda *_: lambda seen: (0 * seen[..., 0]).astype(int))
    terminal.run_commands(
        "doctor",
        "train ./parts.csv --label verdict --out parts.yaml",
        "predict j.safetensors rows.csv",
        "replay team.json --episodes 4 --out team.svg",
        "paper run fcddt-table4",
    )


def real_answers(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands whose answers the other scenes make up, or whose screens are not recorded."""
    # The stand-in weights are not a safetensors file, so they cannot take a model card.
    monkeypatch.setattr("foglearn.result.with_model_card", lambda content, card: (content,))
    monkeypatch.setattr("fogctl.show.plot.save_plot", lambda status, out: None)
    monkeypatch.setattr("fogctl.web.server.WebServer.wait", lambda server: None)
    terminal.run_commands(
        "submit digits.yaml --wait", "job result digits", "job plot digits --out x.png", request_delay_s=1.0
    )
    terminal.run_commands("job watch digits", "node admit pi-1")
    fleet = MagicMock(site_brokers={}, traffic_counters={}, agents=list(terminal.client.world.nodes), folder=Path())
    fleet.broker.name = "simulated"
    fleet.tiers_and_sites.return_value = dict.fromkeys(fleet.agents, ("edge", "home"))
    fleet.client_without_timeout.return_value = terminal.client
    monkeypatch.setattr("foglearn.demo.unequal_fleet.UnequalFleet", lambda *_, **__: fleet)
    terminal.run_commands("demo --job digits.yaml --name shown --unequal --out demo", request_delay_s=1.0)
    result = DemoResult("digits", 1, 1, 1, Accuracies(0, 0), Accuracies(0, 0))
    monkeypatch.setattr("foglearn.demo.retraining_loop.run_loop_demo", lambda *_: result)
    monkeypatch.setattr("foglearn.alarms.Alarms.test", lambda _: (Delivery(address=1, state="sent"),))
    terminal.client = SimClient(ServingWorld().serve())
    terminal.run_commands("ui --port 0", "label m", "loop demo", "alarms test", "docs", "docs tls", "docs revoke node")


def local_model(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """A model is trained and asked on this machine."""
    Path("parts.csv").write_text(
        "width,verdict\n" + "".join(f"{n * 7 % 31 / 10},{'bad' if n % 3 else 'good'}\n" for n in range(60))
    )
    terminal.run_commands("train ./parts.csv --label verdict", "predict parts.safetensors parts.csv")


def certificates(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """A simulated coordinator issues no certificates, so its replies are given."""
    ticket = SimpleNamespace(node="pi-1", tier="edge", site="home", made_at=0.0, expires_at=0.0, on_disk=())
    monkeypatch.setattr(
        "fogctl.commands.enroll.issue_enrolment_tokens",
        lambda *_: (SimpleNamespace(tickets=[ticket], password_port=1), [SimpleNamespace(text="line")]),
    )
    monkeypatch.setattr("fogctl.commands.broker._check_mosquitto_can_enter", lambda folder: None)
    monkeypatch.setattr("foglearn.fleet.ca_change.probe_broker", lambda *_: None)
    monkeypatch.setattr(terminal.client, "ask", lambda request: request.reply_type(pem="", nodes=("pi-2",), unknown=()))
    terminal.run_commands("enroll pi-1", "broker crl revoked.crl", "broker init --listen 127.0.0.1 --out broker")
    monkeypatch.setattr(
        terminal.client, "ask", lambda request: request.reply_type(now=0.0, ca="", moved_nodes=("pi-1",))
    )
    terminal.run_commands("ca status", "ca finish --dir broker", "ca replace --dir broker")


def daemons(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    """The commands of fog-agent and fog-coordinator."""
    monkeypatch.setattr("fog_agent.commands.check._check_broker", lambda _: "answers")
    monkeypatch.setattr("fog_coordinator.shell.migrate_to_postgresql.is_postgresql", lambda _: True)
    monkeypatch.setattr("fog_coordinator.shell.migrate_to_postgresql.Lease", MagicMock())
    MonitoredNode(Path.cwd()).answer([[1, 0, 0, 0]], "a")
    Path("labels.csv").write_text("id,label\na,a\n")
    Path("agent.yaml").write_text("{node: pi, state_dir: ., backend: standin, energy: {reader: model}}")
    Path("budget.yaml").write_text("{node: pi, state_dir: ., policy: {privacy_budgets: {gait: {epsilon: 8}}}}")
    Path("shared.yaml").write_text(f"journal: sqlite:///shared.sqlite\nstore: {{url: {Path.cwd()}}}\n")
    for command in (
        "fog-agent check --config agent.yaml",
        "fog-agent capture --config agent.yaml",
        "fog-agent capture m --labels labels.csv --config agent.yaml",
        "fog-agent ledger --config budget.yaml --create gait",
        "fog-coordinator check --state-dir coordinator",
        "fog-coordinator backup fleet.tgz --state-dir coordinator",
        "fog-coordinator migrate --config shared.yaml --state-dir coordinator",
        "fog-coordinator restore fleet.tgz --state-dir restored --state-only",
    ):
        program, *words = command.split()
        with redirect_stdout(io.StringIO()) as out:
            assert (agent.main if program == "fog-agent" else coordinator._run)([*words, "--json"]) == 0, out.getvalue()
        terminal.screens.append((command, out.getvalue()))


SCENES = [
    running,
    ended,
    asynchronous,
    automatic,
    serving,
    registry,
    modules,
    asking,
    statistics,
    data_sets,
    recordings,
    rollouts,
    loops,
    drift,
    alarms,
    watches,
    catalogue,
    local,
]
Scene = Callable[[Terminal, pytest.MonkeyPatch], None]


def open_terminal(width: int, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Terminal:
    monkeypatch.chdir(folder)
    monkeypatch.setenv("XDG_CACHE_HOME", str(folder))
    for name, content in FILES.items():
        Path(name).write_text(content)
    terminal = Terminal(monkeypatch, width, Simulation(NODES, FLEET, backend))
    terminal.client.wait(3.0)
    return terminal


def assert_recorded(name: str, text: str) -> None:
    golden = GOLDEN / f"{name}.txt"
    if os.environ.get("RECORD_SCREENS"):
        golden.write_text(text, encoding="utf-8")
    assert text == golden.read_text(encoding="utf-8"), "if the change is meant: `make screens`, and read the diff"


@pytest.mark.parametrize("width", tiered_cases([80, 120], 1, 1))
@pytest.mark.parametrize("scene", SCENES)
def test_screens_match_their_recordings(scene: Scene, width: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    terminal = open_terminal(width, tmp_path, monkeypatch)
    scene(terminal, monkeypatch)
    text = "\n".join(f"$ fogctl {command}\n{output}\n" for command, output in terminal.screens).replace(
        str(tmp_path.resolve()), "/home/ada"
    )
    text = re.sub(
        r"\d+ events in \S+ s of real time;\s+event\s+log\s+\w+", "N events in T s of real time; event log DIGEST", text
    )
    assert_recorded(f"{scene.__name__}-{width}", text)
    lines = [
        line
        for command, output in terminal.screens
        if not command.startswith("broker init")
        for line in output.splitlines()
    ]
    assert [line for line in lines if len(line) > width and not line.startswith(("error: ", "  curl "))] == [], (
        "only errors and lines for a shell stay whole"
    )


def commands(group: Any) -> Iterator[str]:
    for name, command in group.commands.items():
        yield from (f"{name} {inner}" for inner in commands(command)) if hasattr(command, "commands") else (name,)


def test_every_command_has_a_screen():
    recorded = "".join(file.read_text(encoding="utf-8") for file in GOLDEN.glob("*-80.txt"))
    assert {
        name for name in commands(typer.main.get_command(app)) if not re.search(rf"\$ fogctl {name}\s", recorded)
    } == UNRECORDED.keys()


def key_line(fields: dict[str, Any]) -> str:
    """List the keys. `[…]` and `{…}` mark a list and an object with content, and `[]` and `{}` empty ones."""
    marks = {list: ("[]", "[…]"), dict: ("{}", "{…}")}
    return " ".join(key + marks.get(type(value), ("", ""))[bool(value)] for key, value in sorted(fields.items()))


@pytest.mark.thorough
@pytest.mark.parametrize("scene", [*SCENES, real_answers, local_model, certificates, daemons])
def test_json_is_data_at_every_depth(scene: Scene, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    terminal = open_terminal(80, tmp_path, monkeypatch)
    terminal.json = True
    scene(terminal, monkeypatch)
    lines = []
    for command, output in terminal.screens:
        if not command.endswith("--help"):
            envelope = json.loads(output, parse_constant=pytest.fail)
            assert not PYTHON_REPR.search(output), command
            keys = key_line(envelope["data"]) if envelope["status"] == "ok" else f"error: {key_line(envelope['error'])}"
            lines.append(f"$ {'' if scene is daemons else 'fogctl '}{command}\n{keys}\n")
    assert_recorded(f"{scene.__name__}-json", "".join(lines))


def test_every_command_with_json_has_answered_with_content():
    recorded = "".join(file.read_text(encoding="utf-8") for file in GOLDEN.glob("*-json.txt"))
    sections = (section.partition("\n") for section in "\n".join(cli.page()).split("\n### ")[1:])
    without_content = set()
    for name in (name for name, _, text in sections if "`--json`" in text.partition("\n## ")[0]):
        answers = re.findall(rf"^\$ {name}(?: .*)?\n(?!error: )(.+)", recorded, re.MULTILINE)
        if all(key in ("now", "total") or key.endswith(("[]", "{}")) for key in " ".join(answers).split()):
            without_content.add(name)
    assert without_content == {"fog-coordinator run"}, "run it in a scene, and `make screens`"  # it prints only errors
