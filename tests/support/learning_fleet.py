"""A simulated fleet whose nodes really record, fit, serve and refit made-up pumps, which send a reading a second."""

from __future__ import annotations

import random
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from bench.sums.replay import TableFeed
from msgspec.structs import replace

from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.recording.datasets import RecordedDatasets, find_recorded_datasets
from fog_agent.daemon.recording.manager import RecordingManager
from fog_agent.daemon.recording.store import RecordingStore
from fog_agent.daemon.recording.writers import TableWriter
from fog_agent.shared.capture_config import CapturePolicy
from fog_agent.shared.config import AgentConfig
from fog_agent.shared.lesson_store import LessonStore
from fog_agent.sources.base import Reading
from fog_common import config
from fog_common.files.store import load_file
from fog_common.wire.api.requests import CloseAlarms, ListWatches, ReadAlarm, StartWatch
from fog_common.wire.data.baselines import MachinePlace
from fog_common.wire.data.recordings import RecordingQuery
from fog_common.wire.serving.alarms import AlarmReceipt
from fog_coordinator.alarms.notifier import Notifier
from fog_learning.models import resolve_model
from fog_learning.serving.export.source import export_source
from fog_learning.training.backends.baseline.readings import BaselineBackend
from fog_learning.training.backends.baseline.refit import RefitBackend
from fog_sim.coordinator import USER
from fog_sim.costs import model_costs
from fog_testkit.standins.opening import standin_backend
from foglearn.answers.local_model import LocalModel
from support.fed_fleet import equip, live_source, report_sources
from support.serving import ServingWorld
from support.watched_fleet import WatchedWorld, WatchingNode

CLOG, FAST, SLOW = {"flow": 0.6}, {"speed": 1.3}, {"speed": 0.5}


class LearningNode(WatchingNode):
    """`modes` has each pump's speed, and the factor of its flow."""

    def __init__(self, node, folder: Path, machines):
        super().__init__(node, folder)
        self.modes = {name: {} for name in machines}
        self.pumps = TableFeed(0.0)
        self.pumps.answer = self._answer
        self._readings, self._recording, self._row, self._rng = [], None, int(self.now), random.Random(node.name)
        self.allow_recording("pump")

    def allow_recording(self, *sources):
        keys = {
            "sources": {"pump": {"mqtt": {"broker": "plant", "topic": "hall/{machine}"}}},
            "brokers": {"plant": {"host": "127.0.0.1"}},
            "policy": {"record": {"sources": sources}},
        }
        self.config = config.convert({"node": self.node.name, **keys}, AgentConfig)
        self.recordings = RecordingManager(self.config, self.folder, self._on_datasets, self._launch)
        self.setup_keys = {"capture": CapturePolicy(labellers=(USER,)), "record": self.config.policy.record}

    def serving_worker(self):
        workers = (each for each in self.node.workers.values() if each.core.desired and each.core.desired.deployment)
        return next(
            (each for each in workers if each.core.host and each.core.host.served_versions.default_version), None
        )

    def tick(self):
        rows, self._row = range(self._row, int(self.now)), int(self.now)
        self._readings = [self._reading(row, name, **mode) for row in rows for name, mode in self.modes.items()]
        if self.node.alive:
            self._record(len(rows))
        if self.node.alive and (worker := self.serving_worker()):
            self.pumps.version = worker.core.host.served_versions.default_version
            self.pumps.model = self.node.world.model(self.pumps.version)
        super().tick()

    def _answer(self, now):
        names = self.pumps.model.signature.features
        self.pumps.feed_rows((each.machine, each.time, [*map(each.values.get, names)]) for each in self._readings)

    def _reading(self, row, name, speed=1.0, flow=1.0):
        noise = self._rng.gauss
        values = {
            "current": noise(11 * speed, 0.1),
            "flow": noise(90 * speed * flow, 0.8),
            "pressure": noise(2 * speed, 0.03),
        }
        return Reading(float(row), values | {"valve": 1.0, "seq": float(row)}, name)

    def _launch(self, setup):
        store = RecordingStore(self.folder)
        store.work_folder(setup.recording).mkdir(exist_ok=True)
        self._recording, self._writer = (
            setup.recording,
            TableWriter(store.work_folder(setup.recording), setup.recording),
        )
        return SimpleNamespace(pid=0, poll=lambda: None, terminate=self._end_recorder, wait=lambda _: 0)

    def _end_recorder(self):
        self._writer.close()
        self._recording = None

    def _record(self, seconds):
        if recording := self._recording:
            for reading in self._readings:
                self._writer.add(reading, 10**9, 1e6)
            self._recording = replace(self._writer.sync(recording), elapsed_s=recording.elapsed_s + seconds)
            RecordingStore(self.folder).save(self._recording)

    def _on_datasets(self, found: RecordedDatasets):
        node = self.node
        node.profile = replace(node.profile, datasets=tuple(found.paths), recordings=found.names)
        node.core.announce_profile(node.profile, node.world.kernel.now)

    def backend(self, job, slots, roster_size, parent):
        place = MachinePlace(self.node.name, self.node.profile.site, "pump", names_machines=True)
        arguments = job, slots, roster_size, find_recorded_datasets(self.config, self.folder).paths, place
        if job.retrain:
            return RefitBackend(*arguments, parent=parent, machines=partial(LessonStore(self.folder).machines, "m"))
        return BaselineBackend(*arguments)


class LearningWorld(WatchedWorld):
    """node-1 has the pumps a and b, and node-2 the pump c. `add_node` gives node-3 some."""

    def __init__(self, patch, folder: Path):
        ServingWorld.__init__(self, backend=self._open_backend)
        self.folder, self.site = folder, self.nodes["node-1"].profile.site
        self.told, self.watching, self.reports, self.refits, self._models = [], {}, {}, [], {}
        """`refits` has the nodes of each."""
        patch.setattr(Notifier, "add", lambda _, notice: self.told.append(notice.title))
        report_sources(patch, self.reports)
        on_message = AgentCore.on_message

        def with_daemon(core, message, *rest):
            if isinstance(message, AlarmReceipt):
                return self.watching[core.node].on_receipt(message)
            if isinstance(message, RecordingQuery):
                node = self.watching[core.node]
                return node.send(node.recordings.answer(message))
            return on_message(core, message, *rest)

        patch.setattr(AgentCore, "on_message", with_daemon)
        self.add_node("node-1", "ab")
        self.add_node("node-2", "c")

    def add_node(self, name, machines):
        self.watching[name] = LearningNode(self.nodes[name], self.folder / name, machines)
        self.reports[name] = (live_source(name, "pump", kind="mqtt", events=None),)
        self.nodes[name].profile = replace(self.nodes[name].profile, evidence_viewers=(USER,))
        self.watching[name].tick()
        equip(self, name, pump="mqtt")

    def model(self, number):
        if number not in self._models:
            version = self.coordinator.core.models.get("m", number)
            self._models[number] = LocalModel.of_export(
                "m", export_source(load_file(self.coordinator.files, version.source), version.card)
            )
        return self._models[number]

    def _open_backend(self, job, slots, roster_size):
        """The simulator has one backend for a job. The first node's stands for it, and passes each slot on."""
        if not job.learns_machines:
            return standin_backend(job, slots, roster_size)
        names, parent = job.nodes.select.names, self.folder / "parent"
        if job.retrain:
            self.refits.append(names)
            parent.write_bytes(load_file(self.coordinator.files, job.retrain.source))
        own = [
            self.watching[name].backend(job, {"t": slot}, len(names), str(parent)) for slot, name in enumerate(names)
        ]
        shared = self.watching[names[0]].backend(job, slots, roster_size, str(parent))

        def local_sums(slot, first):
            own[slot].assign({"t": slot}, len(names), shared._job_inputs)
            return own[slot]._local_sums(slot, first)

        shared._local_sums, shared.count_rows = local_sums, lambda slot: own[slot].count_rows(slot)
        return shared, replace(
            model_costs(job, resolve_model(job.model, None, 1), 0, roster_size), steps_of=lambda slot: 1
        )

    def watch(self, learning_s=300.0, data=None, **keys):
        training = {
            "name": "m",
            "method": {"name": "fedavg"},
            "model": {"name": "baseline"},
            "data": {"name": "m"} | (data or {}),
        }
        method = {"name": "serve", "sources": ["pump"], **keys.pop("method", {})}
        serving = {"name": "s", "method": method, "model": {"registry": "m"}, "nodes": {"select": {}}}
        return self.coordinator.ask(StartWatch("m", training, serving, learning_s, **keys))

    @property
    def watch_status(self):
        return self.coordinator.ask(ListWatches("m")).watches[0]

    def run_until(self, condition, limit_s=900.0):
        """Return the seconds that it took. It waits for a coordinator that restarts."""
        began_at = self.kernel.now
        while not (self.coordinator.core and condition()):
            self.kernel.run(self.kernel.now + 1)
            assert self.kernel.now < began_at + limit_s, (self.watch_status, self.alarms())
        return self.kernel.now - began_at

    def learned(self):
        self.watch()
        self.run_until(lambda: self.watch_status.state == "watching")
        return self

    def run_pumps(self, seconds, **modes):
        """Run these pumps in their modes and the others as usual. Return those that were in alarm at the end."""
        for node in self.watching.values():
            node.modes = {name: modes.get(name, {}) for name in node.modes}
        self.kernel.run(self.kernel.now + seconds)
        return {name for name, state in self.states().items() if state == "alarm"}

    def alarm(self, number):
        return self.coordinator.ask(ReadAlarm(number))

    def judge(self, number, verdict, **keys):
        """Return the alarm once something has come of the verdict."""
        self.coordinator.ask(CloseAlarms((number,), verdict, **keys))
        self.run_until(lambda: self.alarm(number).effect != "pending")
        return self.alarm(number)
