"""Lists the keys that commands print with `--json`, for the test that no key ever disappears.

Each command really runs, against a simulated fleet. A command that prints a struct is credited with all keys of its
type, even those that this run leaves out. The lines, which tests/compat/surface records, have the form `COMMAND: PATH`.
In a path, `[]` stands for an item of a list, and `*` for any name. The envelope is the outer object that wraps the
`data` or `error` of every command.
"""

from __future__ import annotations

import io
import json
import re
import shlex
import tempfile
from collections.abc import Callable, Iterator
from contextlib import nullcontext, redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final
from unittest import mock
from unittest.mock import MagicMock

import msgspec.inspect as kinds
import pytest
from msgspec import Struct

_DATA_KEY: Final = re.compile(r"(node|pi|cloud|site|agent|hall)-\d+|\d+|[abc]|.*[/ ].*|ack_seconds_le_.*")
"""Matches keys that depend on the run: names of nodes, sites and classes, and counters that may be missing."""
_FLATTENED_FIELDS: Final = ("history[].numbers", "jobs[].recent")
"""Fields whose entries are printed beside their siblings (`fog_common.wire.api.json_form`)."""
_INTERNAL_FIELDS: Final = (
    "datasets[].outline",
    *(f"baselines.machines[].{name}" for name in ("taught_at", "learned_count", "finished_period")),
)
_JOB: Final = "model: {name: mlp}\ndata: {name: digits}\ntrain: {rounds: 2}\n"
FILES: Final = {
    "digits.yaml": "name: digits\nmethod: {name: fedavg}\nbudgets: {time_s: 600}\n" + _JOB,
    "plain.yaml": "name: plain\nmethod: {name: fedavg}\n" + _JOB,
    "cut.yaml": "name: cut\nmethod: {name: fcddt, cut: auto}\nplacement: {objective: latency}\n"
    + _JOB.replace("mlp", "cnn"),
    "fog.yaml": "name: fog\nmethod: {name: fog}\n" + _JOB,
    "own.yaml": "name: own\nmethod: {name: ditto}\nevaluation: {where: federated}\n" + _JOB,
    "team.json": json.dumps(
        {
            "status": {
                "spec": {
                    "name": "team",
                    "method": {
                        "name": "marl",
                        "agents": 2,
                        "environment": {"name": "uav", "radius": 99, "requests": 1},
                    },
                    "model": {"name": "mlp"},
                }
            }
        }
    ),
    "rows.csv": "1,2,3,4\n",
    "digit.json": json.dumps([[0] * 64]),
    "gate.onnx": "standin",
    "budget.yaml": "node: pi-1\nstate_dir: agent\npolicy: {privacy_budgets: {gait: {epsilon: 8}}}\n",
    "gait.py": "class Net: ...\n",
    "agent.yaml": "node: pi-1\nstate_dir: agent\nbackend: standin\nenergy: {reader: model}\n",
}
"""The files that the commands find in their working folder."""


def value_keys(value: Any, path: str = "") -> Iterator[str]:
    """Yield the path of every key in a JSON value."""
    if isinstance(value, dict):
        for key, item in value.items():
            name = "*" if _DATA_KEY.fullmatch(key) else key
            child_path = f"{path}.{name}".removeprefix(".")
            yield child_path
            yield from value_keys(item, child_path)
    elif isinstance(value, list):
        yield from (key for item in value for key in value_keys(item, f"{path}[]"))


def type_keys(kind: kinds.Type, path: str = "", enclosing: tuple[type, ...] = ()) -> Iterator[str]:
    """Yield the path of every key that a value of this type can have. Recursion stops at the `enclosing` structs."""
    match kind:
        case kinds.StructType(array_like=False) if kind.cls not in enclosing:
            for field in kind.fields:
                child_path = f"{path}.{field.encode_name}".removeprefix(".")
                if not child_path.endswith(_FLATTENED_FIELDS + _INTERNAL_FIELDS):
                    yield child_path
                    yield from type_keys(field.type, child_path, (*enclosing, kind.cls))
        case kinds.DictType():
            yield from type_keys(kind.value_type, f"{path}.*", enclosing)
        case kinds.CollectionType():
            yield from type_keys(kind.item_type, f"{path}[]", enclosing)
        case kinds.UnionType():
            yield from (key for option in kind.types for key in type_keys(option, path, enclosing))
        case kinds.Metadata():
            yield from type_keys(kind.type, path, enclosing)


class KeyCollector:
    """Runs commands in this process, and collects their keys in `lines`."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        from fogctl.session import Session
        from fogctl.show.output import Output

        self.patch = patch
        self.lines = set[str]()
        self.client: Any = None
        self._printed: Any = None
        result = Output.result

        def watched(output: Output, data: Any, *rest: Any, **options: Any) -> None:
            self._printed = data
            result(output, data, *rest, **options)

        patch.setattr(Output, "result", watched)
        patch.setattr(Session, "client", lambda *_, **__: self.client)
        patch.setattr("foglearn.job_polling.POLL_S", 0.0)
        patch.setattr("fogctl.commands.top._pump_for", lambda client, seconds: client.wait(6.0))

    def connect(self, world: Any) -> None:
        from support.terminal import SimClient

        self.client = SimClient(world)
        self.client.request_delay_s = 1.0

    def run_commands(self, *commands: str, deep: bool = True, struct_type: Any = None) -> None:
        """Run fogctl commands, and collect their keys.

        Args:
            deep: If False, only the top-level keys are collected, because another command covers the nested ones.
            struct_type: The struct from which the output is made, if the command does not print a struct itself.
        """
        from fogctl import app

        for command in commands:
            words = shlex.split(command)
            self._printed = None
            has_subcommand = app.TABLE.commands[app.TABLE.aliases.get(words[0], words[0])].target.endswith(":app")
            command_words = words[:2] if has_subcommand else words[:1]
            data = self.run_for_data(lambda words=words: app.run([*words, "--json"]), command)
            struct = type(self._printed) if isinstance(self._printed, Struct) else struct_type
            keys = {*value_keys(data), *(type_keys(kinds.type_info(struct)) if struct else ())}
            self.add(" ".join(["fogctl", *command_words]), {key for key in keys if deep or "." not in key})

    def run_for_data(self, run: Callable[[], int], what: str) -> Any:
        with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()):
            code = run()
        assert code == 0, f"`{what}` ended with {code}: {out.getvalue()}"
        envelope = json.loads(out.getvalue())
        self.add("envelope", set(envelope))
        return envelope["data"]

    def add(self, name: str, keys: set[str]) -> None:
        self.lines |= {f"{name}: {key}" for key in keys}


def _backend(job: Any, slots: dict[str, int], roster_size: int, **_: Any) -> Any:
    from fog_coordinator.planning.planner import model_spec_of
    from fog_sim.costs import model_costs
    from fog_testkit.standins.integers import StandinBackend

    spec = model_spec_of(job)
    return StandinBackend(job, slots, roster_size, size=spec.parameters // 2), model_costs(job, spec, 359, roster_size)


def run_training_commands(collector: KeyCollector) -> None:
    from fog_common.telemetry.metrics import NODE_COUNTERS, NODE_GAUGES
    from fog_common.wire.api.fleet import FleetOverview
    from fog_common.wire.api.jobs import JobResult
    from fog_common.wire.api.logs import WorkerLog
    from fog_common.wire.api.recordings import RecordingReport
    from support.operated import OperatedFleet

    patch = collector.patch
    world = OperatedFleet(backend=_backend)
    collector.connect(world)
    world.wait(3.0)
    patch.setattr(
        "fogctl.commands.logs._fetch_worker_log", lambda *_: WorkerLog(job="digits", node="node-1", lines=("a line",))
    )
    # The stand-in weights are not a safetensors file, so they cannot take a model card.
    patch.setattr("foglearn.result.with_model_card", lambda content, card: (content,))
    patch.setattr("fogctl.show.plot.save_plot", lambda status, out: None)
    patch.setattr("fogctl.loggers.base.require_library", lambda extra: None)
    patch.setattr(
        "fogctl.loggers.tensorboard.TensorBoardLogger", lambda *_: mock.Mock(location="logs", last_logged_round=2)
    )
    patch.setattr("foglearn.data_stats._nodes_to_ask", lambda *_: ["node-1"])
    collector.run_commands("data stats digits", "data list")
    patch.setattr("fogctl.commands.recordings._ask", lambda *_: RecordingReport())  # simulated nodes have no sources
    collector.run_commands("data record pump --as day --for 24h", "data recordings")
    collector.run_commands("data stop day", "data rm day --yes", "data delete day --yes", deep=False)
    collector.run_commands("topology", "topology fog.yaml", "plan digits.yaml", "plan cut.yaml", "plan fog.yaml")
    collector.run_commands("submit digits.yaml --wait", "job watch digits", deep=False)
    collector.run_commands(
        "job status digits",
        "job history digits",
        "job history digits --tensorboard logs",
        "job nodes digits",
        "job plot digits --out x.png",
    )
    patch.setattr("fogctl.commands.node_logs.RemoteAgentLog.last_lines", lambda *_: ["a line"])
    collector.run_commands("node logs node-1")
    collector.run_commands("job result digits", "job logs digits", "job logs digits --node node-1")
    result_file_keys = {
        *value_keys(json.loads(Path("digits.json").read_text())),
        *type_keys(kinds.type_info(JobResult)),
    }
    collector.add("JOB.json", {key for key in result_file_keys if not re.match(r"status\.\w+\W", key)})
    collector.run_commands("submit digits.yaml --name valued --set contributions=shapley --wait", deep=False)
    collector.run_commands("job contributions valued")
    collector.run_commands("submit digits.yaml --name long --set train.rounds=1000")
    world.wait_until(lambda: len(world.status("long")["history"]) >= 2)
    collector.run_commands("top --once", struct_type=FleetOverview)
    collector.run_commands(
        "job status long", "job list", "node list", "node show node-1", "topology long", "topology --out tree.dot"
    )
    # Only a real agent measures these.
    measured_keys = {
        *(f"gauges.{name}" for name in NODE_GAUGES),
        *(f"counters.{name}" for name in NODE_COUNTERS),
    }
    collector.add("fogctl node show", measured_keys)
    collector.run_commands("job pause long", "job resume long")
    collector.run_commands("job stop long", deep=False)
    collector.run_commands("job compare digits long")
    collector.run_commands("submit fog.yaml --set train.rounds=1000", "job cancel fog --yes", "job rm long --yes")
    collector.run_commands("model list", "model show digits", "model pull digits", "model tag digits:1 stable")
    collector.run_commands("model push gate.onnx", "model export digits --precision float32", deep=False)
    collector.run_commands("model rm gate:1 --yes", "model key --new --key ada.pem")
    collector.run_commands("model push --module gait.py --factory Net --key ada.pem")
    world.nodes["node-2"].stop()
    world.wait(10.0)
    collector.run_commands(
        "node drain node-1",
        "node set node-3 --tier edge --site hall-2",
        "node set 'node-[13]' --label line=3 --dry-run",
        "node drain 'node-[13]' --dry-run",
        "node admit node-1",
        "node rm node-2",
        "node revoke node-3",
        "operator revoke ben --force",
        "operator list",
        "audit",
    )


def run_serving_commands(collector: KeyCollector) -> None:
    from support.serving import ServingWorld

    world = ServingWorld()
    collector.connect(world)
    world.wait(3.0)
    world.add_model()
    collector.run_commands("serve m --on tier=edge", deep=False)
    collector.run_commands(
        "infer m rows.csv", "rollout m", "device add cam-1 --site hall-1", "device list", "device revoke cam-1"
    )
    collector.run_commands("job nodes serve-m", deep=False)
    collector.patch.setattr("fogctl.web.server.WebServer.wait", lambda server: None)
    collector.run_commands("ui --port 0", "label m")


def run_alarm_commands(collector: KeyCollector) -> None:
    from fog_common.wire.api.alarms import Deliveries
    from fog_common.wire.data.evidence import Evidence
    from support.watched_fleet import WatchedWorld

    world = WatchedWorld(collector.patch, Path.cwd())
    collector.connect(world)
    world.run_pump("a", 2.0, 10)
    world.run_pump("c", None, 20)
    collector.patch.setattr("foglearn.labelling.Labeller.evidence", lambda *_, **__: Evidence())
    collector.patch.setattr("foglearn.alarms.Alarms.test", lambda _: ())
    collector.run_commands("alarms list", "alarms show 1", "alarms machines", "alarms erase 1", "alarms forget c")
    collector.run_commands("alarms test", struct_type=Deliveries)
    changes = ("ack 1", "close 1 --normal", "silence a --for 1h", "set a --hold 3", "reopen 1")
    collector.run_commands(*(f"alarms {change}" for change in changes), deep=False)


def run_watch_commands(collector: KeyCollector) -> None:
    from support.learning_fleet import LearningWorld

    world = LearningWorld(collector.patch, Path.cwd())
    collector.connect(world)
    collector.run_commands("watch pump --name m", "watch")
    collector.run_commands("alarms relearn a", deep=False)


def run_certificate_commands(collector: KeyCollector) -> None:
    """Run the commands for certificates, with canned replies, since a simulated coordinator issues none."""
    from fog_common.wire.api.requests import ReadRevocationList

    token = SimpleNamespace(node="pi-1", tier="edge", site="home", made_at=0.0, expires_at=0.0, on_disk=())
    revoked = ReadRevocationList.reply_type(pem="", nodes=(), unknown=())
    collector.client = nullcontext(SimpleNamespace(ask=lambda request: revoked))
    collector.patch.setattr(
        "fogctl.commands.enroll.issue_enrolment_tokens",
        lambda *_: (SimpleNamespace(tickets=[token], password_port=1), [SimpleNamespace(text="line")]),
    )
    collector.patch.setattr("fogctl.commands.broker._check_mosquitto_can_enter", lambda folder: None)
    collector.run_commands(
        "enroll pi-1",
        "broker crl revoked.crl",
        "broker init --listen 127.0.0.1 --out broker --node pi-1 --device cam-1",
    )
    collector.client = nullcontext(SimpleNamespace(ask=lambda request: request.reply_type(now=0.0, ca="")))
    collector.patch.setattr("foglearn.fleet.ca_change.probe_broker", lambda *_: None)
    collector.run_commands("ca status", "ca finish --dir broker", "ca replace --dir broker")


def run_torch_commands(collector: KeyCollector) -> None:
    """Run the commands that need torch."""
    collector.run_commands("sim own.yaml --nodes 2 --out own", "sim plain.yaml --nodes 2 --local --out plain")
    collector.run_commands(
        "predict plain/plain.safetensors digit.json",
        "train digits --out chosen.yaml",
        "train digits --job plain.yaml",
        "models init digits.yaml first.safetensors",
        "architectures init digits.yaml second.safetensors",
    )
    collector.patch.setattr("fogctl.marl_replay._load_policy", lambda *_: lambda seen: (0 * seen[..., 0]).astype(int))
    collector.run_commands("replay team.json --episodes 1 --out team.svg")


def run_drift_commands(collector: KeyCollector) -> None:
    from support.drift import DriftWorld, alarm

    collector.connect(DriftWorld(collector.patch).serve().report({"node-1": alarm()}))
    collector.run_commands("status", "drift m", "drift m --accept")


def run_loop_commands(collector: KeyCollector) -> None:
    """Run the commands for retraining loops. `loop demo` gets a canned result, and starts no fleet."""
    from fog_agent import app as agent
    from foglearn.demo.retraining_loop import Accuracies, DemoResult
    from support.loops import LOOP, LoopWorld, MonitoredNode

    collector.connect(LoopWorld(collector.patch))
    Path("loop.yaml").write_text(json.dumps(LOOP))
    collector.patch.setattr(
        "foglearn.demo.retraining_loop.run_loop_demo",
        lambda *_: DemoResult("digits", 1, 1, 1, Accuracies(0, 0), Accuracies(0, 0)),
    )
    collector.run_commands("loop start loop.yaml", "loop status", "loop stop m", "loop demo")
    MonitoredNode(Path.cwd()).answer([[1, 0, 0, 0]], "a")
    Path("node.yaml").write_text("{node: pi, state_dir: .}")
    Path("labels.csv").write_text("id,label\na,a\nb,a\n")
    for words in ("", "m", "m --labels labels.csv", "m --erase a"):
        data = collector.run_for_data(
            partial(agent.main, f"capture {words} --config node.yaml --json".split()), "fog-agent capture"
        )
        collector.add("fog-agent capture", set(value_keys(data)))


def run_simulation_commands(collector: KeyCollector) -> None:
    """Run the commands that simulate, and `demo` with a simulated fleet in place of its processes."""
    from support.operated import OperatedFleet

    collector.patch.setattr("fog_sim.costs.torch_backend", _backend)
    collector.patch.setattr("fogctl.web.server.WebServer.wait", lambda server: None)
    collector.run_commands("sim fog.yaml --links sites --ui")
    Path("cell.yaml").write_text("cell: {scheduler: {blocks: 2}}\n")
    collector.run_commands(
        "sim digits.yaml --nodes 3 --links cell.yaml --set participation.grants=true --set participation.count=2"
    )
    collector.run_commands("sim digits.yaml --nodes 2 --seeds 2", deep=False)
    collector.run_commands("sweep digits.yaml --nodes 2 --grid train.lr=0.01,0.1")
    world = OperatedFleet(backend=_backend)
    collector.connect(world)
    world.wait(3.0)
    fleet = mock.MagicMock(site_brokers={}, traffic_counters={"cloud": SimpleNamespace(bytes={"to": 1}, stray_bytes=0)})
    fleet.broker.name = "simulated"
    fleet.tiers_and_sites.return_value = {name: ("edge", "home") for name in world.nodes}
    fleet.client_without_timeout.return_value = collector.client
    fleet.agents, fleet.folder = list(world.nodes), Path()
    collector.patch.setattr("fogctl.staying_demo.show_events_for_ever", lambda fleet, out, welcome: welcome())
    collector.patch.setattr("foglearn.demo.unequal_fleet.UnequalFleet", lambda *_, **__: fleet)
    collector.patch.setattr("foglearn.result.with_model_card", lambda content, card: (content,))
    collector.run_commands("demo --job digits.yaml --unequal --stay --ui --out demo")


def run_local_commands(collector: KeyCollector) -> None:
    """Run the commands that need no coordinator. Their connections and experiments are patched out."""
    from fog_agent import app as agent
    from fog_coordinator.shell import app as coordinator
    from fog_lab.papers.base import Experiment, ExperimentOutcome, ResultTable, TableRow
    from fogctl import app as fogctl
    from fogctl.commands.doctor import Check

    patch = collector.patch
    outcome = ExperimentOutcome(
        rows=[TableRow(row="a", column="b", paper=1.0, ours=2.0, std=0.5, unit="ms")],
        tables=[ResultTable("t", ["a"], [["1"]])],
    )
    patch.setattr(Experiment, "run", lambda *_: outcome)
    patch.setattr("fogctl.commands.doctor.check_machine", lambda: [Check("python", "ok", "3")])
    patch.setattr("fogctl.commands.doctor.check_fleet", lambda _: [])
    patch.setattr("fog_agent.commands.check._check_broker", lambda _: "answers")
    patch.setattr("fog_coordinator.shell.migrate_to_postgresql.is_postgresql", lambda _: True)
    patch.setattr("fog_coordinator.shell.migrate_to_postgresql.Lease", MagicMock())
    Path("shared.yaml").write_text(f"journal: sqlite:///shared.sqlite\nstore: {{url: {Path.cwd()}}}\n")
    collector.run_commands(
        "validate digits.yaml",
        "methods list",
        "methods show fedavg",
        "models list",
        "models show lenet5",
        "architectures list",
        "architectures show lenet5",
        "doctor",
    )
    collector.run_commands(
        "examples bundled",
        "docs",
        "docs tls",
        "docs revoke node",
        "new mine --template sklearn",
        "paper list",
        "paper run fcddt-table4",
    )
    for name, run in {
        "fog-agent check": lambda: agent.main(["check", "--config", "agent.yaml", "--json"]),
        "fog-agent ledger": lambda: agent.main(["ledger", "--config", "budget.yaml", "--create", "gait", "--json"]),
        "fog-coordinator check": lambda: coordinator._run(["check", "--state-dir", "coordinator", "--json"]),
        "fog-coordinator backup": lambda: coordinator._run(
            ["backup", "fleet.tgz", "--state-dir", "coordinator", "--json"]
        ),
        "fog-coordinator migrate": lambda: coordinator._run(
            ["migrate", "--config", "shared.yaml", "--state-dir", "coordinator", "--json"]
        ),
        "fog-coordinator restore": lambda: coordinator._run(
            ["restore", "fleet.tgz", "--state-dir", "restored", "--state-only", "--json"]
        ),
    }.items():
        collector.add(name, set(value_keys(collector.run_for_data(run, name))))
    with redirect_stdout(io.StringIO()) as out:
        fogctl.run(["validate", "missing.yaml", "--json"])
    collector.add("envelope", set(value_keys(json.loads(out.getvalue()))))


def json_keys() -> Iterator[str]:
    for scenario in (
        run_training_commands,
        run_serving_commands,
        run_alarm_commands,
        run_watch_commands,
        run_drift_commands,
        run_loop_commands,
        run_certificate_commands,
        run_torch_commands,
        run_simulation_commands,
        run_local_commands,
    ):
        with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
            patch.chdir(folder)
            for variable in ("XDG_CACHE_HOME", "XDG_CONFIG_HOME"):
                patch.setenv(variable, folder)
            for variable in ("FOGLEARN_CONFIG", "FOGLEARN_DATA"):
                patch.delenv(variable, raising=False)
            for name, content in FILES.items():
                Path(name).write_text(content)
            collector = KeyCollector(patch)
            scenario(collector)
        yield from collector.lines
