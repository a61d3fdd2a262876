"""A simulated fleet whose nodes run the real code for alarms, on answers that a test dictates."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from msgspec.structs import replace

from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.effects import SendControl
from fog_agent.daemon.node.alarm_files import AlarmFiles
from fog_agent.shared.alarm_policy import AlarmPolicy
from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.shared.source_config import SensorTopics, SourceConfig
from fog_agent.sources.base import Example, MachineHealth, SensorHealth
from fog_agent.worker.alarms.service import AlarmService
from fog_agent.worker.events.messages import Answer, Judgement
from fog_agent.worker.events.roles import SourceRoles
from fog_agent.worker.events.sensitivity import Sensitivity
from fog_common.bus.base import BrokerConfig
from fog_common.wire.api.requests import ListAlarms, ListMachines, ReadAttention
from fog_common.wire.data.baselines import Baselines
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.alarms import AlarmReceipt
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_coordinator.alarms.notifier import Notifier
from fog_learning.methods.serve.plan import Plan
from fog_learning.serving.inference.baseline_answers import baseline_outputs
from fog_learning.serving.inference.messages import InferTensor
from support.fed_fleet import equip, live_source, report_sources
from support.serving import ServingWorld

PUMP_MODEL = Signature(
    (TensorSpec("input", "FP64", (-1, 2, 4)),),
    baseline_outputs(2),
    features=("heat", "flow"),
    windows=Windowing(4, 2, period=1.0),
    baselines=Baselines(),
)
TICK_S = 2.0


class Pumps:
    """Stands in for the feed of a source with named machines. One whose score is None is silent."""

    def __init__(self, *names):
        self.scores = dict.fromkeys(names, 0.1)
        self.cause, self.is_partial, self.spans_restart = "flow", False, False
        self.events, self.forgotten_at = {}, {}
        self.sensitivity, self.on_answers, self.roles = Sensitivity(), None, SourceRoles()

    def set_forgotten(self, forgotten_at):
        self.forgotten_at = forgotten_at

    def condition(self):
        health = {
            name: MachineHealth("live") if score else MachineHealth("silent", "no reading")
            for name, score in self.scores.items()
            if score or name not in self.forgotten_at
        }
        return SensorHealth(state="live", machines=health), PUMP_MODEL

    def answer(self, now):
        for name, score in self.scores.items():
            if score is None:
                continue
            flow = 32.0 if score > 1 else 54.0
            window = InferTensor("input", "FP64", (1, 2, 4), np.repeat([20.0, flow], 4).tobytes())
            cause = {"quantity": self.cause, "measure": "level", "window": "short", "value": flow, "usual": 54.0}
            self.events[name] = {"series": name, "score": score, "anomaly": score > 1, "causes": [cause]}
            views = np.array([[1, score, 20, score + np.sin(now), 1, 1], [2, 0, *[np.nan] * 4]])
            answer = Answer("id", now, now, 1, self.events[name], judgement=Judgement(views))
            self.sensitivity.apply(answer, PUMP_MODEL)
            example = Example(now, now, (window,), {"series": name}, spans_restart=self.spans_restart)
            self.on_answers([example._replace(is_partial=self.is_partial)], [answer], PUMP_MODEL)
            if self.is_partial:
                self.sensitivity.mark_partial(answer)


def open_service(folder: Path, pumps: Pumps, send, now=0.0, node="node-1", site="hall", incarnation=1, job="s", **keys):
    sources = {"pump": SourceConfig(mqtt=SensorTopics(broker="plant", topic="hall/{machine}"))}
    keys = {"sources": sources, "alarms": AlarmPolicy(), **keys}
    setup = WorkerSetup(node, site, "edge", "main", BrokerConfig("127.0.0.1"), str(folder), job, incarnation, **keys)
    pumps.sensitivity = Sensitivity(folder / "jobs" / job / "sources/pump")
    return AlarmService(setup, "m", Plan(), {"pump": pumps}, send, now)


class WatchingNode:
    """Does for a simulated node what the daemon's loop and the worker's thread do."""

    def __init__(self, node, folder: Path, *machines):
        self.node, self.folder, self.pumps = node, folder, Pumps(*machines)
        self.wall_error_s = self.booted_at = 0.0
        self.service = self.files = self._core = self._worker = None
        self._was_connected = self.stops_cleanly = False
        self.setup_keys = {}
        folder.mkdir()

    @property
    def now(self):
        return self.node.world.kernel.now - self.booted_at

    @property
    def wall(self):
        return self.node.world.kernel.now + 1.8e9 + self.wall_error_s

    def serving_worker(self):
        return self.node.workers.get("s")

    def tick(self):
        node = self.node
        node.world.kernel.after(TICK_S, self.tick)
        worker = self.serving_worker() if node.alive else None
        if worker is not self._worker:
            if self.service and self.stops_cleanly:
                self.pumps.sensitivity.memories.close()
                self.service._save(self.now, is_last=True)
            self._worker, self.service = worker, None
        if not node.alive:
            return
        if node.core is not self._core:
            self._core = node.core
            self.files = AlarmFiles(node.name, self.folder, AlarmPolicy(), str(self.booted_at), self.now, self.wall)
        sender = self.files.sender
        if worker is not None:
            self.service = self.service or open_service(
                self.folder,
                self.pumps,
                lambda update: sender.on_update(self.now, update.worker, update.episodes),
                self.now,
                node.name,
                node.profile.site,
                worker.incarnation,
                worker.job,
                alarm_clock=sender.clock,
                **self.setup_keys,
            )
            self.pumps.answer(self.now)
            self.service.step(self.now)
        if node.core.connected and not self._was_connected:
            sender.on_connected()
        self._was_connected = node.core.connected
        if node.core.connected and (report := sender.take_report(self.now)):
            self.send(report)
        self.files.save_if_due(self.now)
        self.files.wait(60)

    def send(self, report):
        for message in self.node._messaging.messages_for(SendControl(report)):
            self.node.connection.publish(*message)

    def on_receipt(self, receipt):
        if self.node.core is self._core:
            self.files.sender.on_receipt(self.now, self.wall, receipt)
            for frame in (self.files.sender.clock, *receipt.settings) if self.service else ():
                self.service.step(self.now, frame)


class WatchedWorld(ServingWorld):
    """node-1 watches the pumps a and b, and node-2 the pump c. With `withholding`, node-3 has one but no consent."""

    def __init__(self, patch, folder: Path, withholding=False):
        super().__init__()
        self.told = []
        """The titles of the messages."""
        patch.setattr(Notifier, "add", lambda _, notice: self.told.append(notice.title))
        self.watching = self._make_nodes(patch, folder)
        names = [*self.watching, *["node-3"] * withholding]
        self.reports = {name: (live_source(name, "pump", kind="mqtt", events=None),) for name in names}
        report_sources(patch, self.reports)
        on_message = AgentCore.on_message

        def with_receipts(core, message, *rest):
            if isinstance(message, AlarmReceipt):
                return self.watching[core.node].on_receipt(message)
            return on_message(core, message, *rest)

        patch.setattr(AgentCore, "on_message", with_receipts)
        for name, watching in self.watching.items():
            self.nodes[name].profile = replace(self.nodes[name].profile, evidence_viewers=("alice",))
            watching.tick()
        for name in names:
            equip(self, name, pump="mqtt")
        self.site = self.nodes["node-1"].profile.site
        self.serve(
            self.add_model(signature=PUMP_MODEL), method={"name": "serve", "sources": ["pump"]}, nodes={"select": {}}
        )
        self.wait(10.0)

    def _make_nodes(self, patch, folder):
        return {
            name: WatchingNode(self.nodes[name], folder / name, *machines)
            for name, machines in (("node-1", "ab"), ("node-2", "c"))
        }

    def node_of(self, machine):
        return next(each for each in self.watching.values() if machine in each.pumps.scores)

    def run_pump(self, machine, score, seconds):
        self.node_of(machine).pumps.scores[machine] = score
        self.kernel.run(self.kernel.now + seconds)

    def alarms(self, state="all"):
        """Return them oldest first."""
        return self.coordinator.ask(ListAlarms(state, limit=1000)).alarms[::-1]

    def states(self):
        machines = self.coordinator.ask(ListMachines()).machines
        return {each.machine.removeprefix(f"{each.site}/"): each.state for each in machines}

    def attention(self):
        return self.coordinator.ask(ReadAttention()).items
