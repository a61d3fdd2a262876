"""Replays tables of readings through a node's alarms, its refits and the exported model, without a fleet or a clock."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
import pandas as pd
from msgspec.structs import replace

from fog_agent.shared.alarm_policy import AlarmPolicy
from fog_agent.shared.capture_config import CapturePolicy
from fog_agent.shared.lesson_store import LessonStore
from fog_agent.shared.pipe_frames import AlarmUpdate, WorkerSetup
from fog_agent.shared.record_policy import RecordPolicy
from fog_agent.shared.source_config import SensorTopics, SourceConfig
from fog_agent.sources.base import Example, MachineHealth, SensorHealth
from fog_agent.worker.alarms.service import AlarmService
from fog_agent.worker.events.feed import MAX_REQUEST_ROWS, _answers_of, _stacked_inputs
from fog_agent.worker.events.roles import SourceRoles
from fog_agent.worker.events.sensitivity import Sensitivity
from fog_common.bus.base import BrokerConfig
from fog_common.wire.data.baselines import HISTORY_INPUT, MACHINE_INPUT
from fog_common.wire.serving.alarms import Episode, MachineId, MachineSettings, SignedSettings, WatchSettings
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.verdicts import GivenVerdict, LearningPeriod, Outcome, alarm_of
from fog_learning.core.model_card import job_card, result_metadata
from fog_learning.data.scaling import derive_model_inputs
from fog_learning.methods.serve.plan import Plan
from fog_learning.models.baseline import read_baselines
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.messages import InferTensor, pack_texts
from fog_learning.sums.baseline.outputs import LongWindow
from fog_learning.training.backends.baseline.readings import BaselineBackend
from fog_learning.training.backends.baseline.refit import RefitBackend
from fog_learning.training.backends.baseline.rounds import BaselineRounds
from fog_learning.validation.job_reader import job_from
from foglearn.answers.local_model import LocalModel

PLAN: Final = Plan(hold_s=2.0, sources=("pump",))


class TableFeed:
    """Stands in for a worker's feed. A table has the columns `time` and `machine`, and the readings."""

    model: LocalModel

    def __init__(self, now: float) -> None:
        self.now, self.version = now, 0
        self.sensitivity, self.roles = Sensitivity(), SourceRoles()
        self.on_answers: Any = None
        self._rows: dict[str, list[Any]] = {}
        self._long_windows: dict[str, LongWindow] = {}

    def set_forgotten(self, forgotten_at: Mapping[str, float]) -> None:
        """A table's machines always send."""

    def condition(self) -> tuple[SensorHealth, Signature]:
        return SensorHealth(
            state="live", machines=dict.fromkeys(self._rows, MachineHealth("live"))
        ), self.model.signature

    def feed(self, table: pd.DataFrame) -> list[tuple[str, float, bool]]:
        """Return each answer's machine, time and `anomaly`."""
        table = table.sort_values("time", kind="stable")
        times = np.array(table["time"], "datetime64[ms]").astype(float) / 1000
        rows = table[[*self.model.signature.features]].to_numpy(float)
        return self.feed_rows(zip(table["machine"], times.tolist(), rows, strict=True))

    def feed_rows(self, readings: Iterable[tuple[str, float, Any]]) -> list[tuple[str, float, bool]]:
        signature, examples, answers = self.model.signature, [], []
        assert signature.windows
        for machine, self.now, row in readings:
            (rows := self._rows.setdefault(machine, [])).append(row)
            if len(rows) == signature.windows.length:
                examples.append(self._example(machine, np.array(rows).T))
                del rows[: signature.windows.step]
        for first in range(0, len(examples), MAX_REQUEST_ROWS):
            batch = examples[first : first + MAX_REQUEST_ROWS]
            reply = replace(self.model.infer(_stacked_inputs(batch))[1], version=self.version)
            for example, answer in zip(batch, _answers_of("", batch, reply, signature, PLAN), strict=True):
                self.sensitivity.apply(answer, signature)
                self.on_answers([example], [answer], signature)
                answers.append((answer.fields["series"], answer.time, bool(answer.fields["anomaly"])))
        return answers

    def _example(self, machine: str, window: Any) -> Example:
        signature = self.model.signature
        assert signature.baselines and signature.windows
        learned = signature.baselines.machine(signature.baselines.number_of(machine))
        earlier = self._long_windows.get(machine)
        if earlier is None or earlier.rows != learned.long_rows:
            self._long_windows[machine] = LongWindow(learned.long_rows, signature.windows, len(window))
            self._long_windows[machine].take_over(earlier or self._long_windows[machine])
        history = self._long_windows[machine].add(self.now, window)
        inputs = (
            InferTensor(signature.inputs[0].name, "FP64", (1, *window.shape), window.tobytes()),
            InferTensor(MACHINE_INPUT, "BYTES", (1,), pack_texts([learned.name])),
            InferTensor(HISTORY_INPUT, "FP64", (1, len(history)), history.tobytes()),
        )
        return Example(self.now, self.now, inputs, {"series": machine})


class Replay(TableFeed):
    """Trains on `first`, and then stands in for the coordinator of one node. Alarms are numbered from 1."""

    def __init__(
        self, folder: Path, first: pd.DataFrame, length: int = 10, conditions: Sequence[str] = (), **setup_keys: Any
    ) -> None:
        sources = {"pump": SourceConfig(mqtt=SensorTopics(broker="plant", topic="hall/{machine}"))}
        keys = {
            "alarms": AlarmPolicy(),
            "capture": CapturePolicy(labellers=("anna",)),
            "record": RecordPolicy(("pump",)),
        }
        self.setup = WorkerSetup(
            "pi",
            "hall",
            "edge",
            "main",
            BrokerConfig("127.0.0.1"),
            str(folder),
            "s",
            1,
            sources=sources,
            **keys | setup_keys,
        )
        self.store = LessonStore(folder)
        self._began_at = first["time"].min().timestamp()
        super().__init__(self._began_at)
        self._episodes: dict[str, Episode] = {}
        self._settings: dict[str, MachineSettings] = {}
        self.file = folder / "m.safetensors"
        first.to_parquet(folder / "first.parquet", index=False)
        self._arguments = ({"t": 0}, 1, {"first": str(folder / "first.parquet")}, self.setup.machine_place("pump"))
        windows = {"length": length, "step": min(2, length // 2), "time": "time", "group": "machine"}
        data = {"name": "first", "windows": windows, "features": [*first.columns.drop(["time", "machine"])]}
        data |= {"conditions": [*conditions]} if conditions else {}
        self._spec = {"name": "m", "method": {"name": "fedavg"}, "model": {"name": "baseline"}, "data": data}
        backend = BaselineBackend(job_from(self._spec), *self._arguments)
        if problems := backend.preflight():
            raise ValueError(problems)
        self._inputs = derive_model_inputs(backend.job.data, [backend.examples])
        self._train(backend)
        self.restart()

    @property
    def alarms(self) -> list[Episode]:
        return [*self._episodes.values()]

    @property
    def outcomes(self) -> dict[int, Outcome]:
        return {alarm_of(each.key): each for machine in self.baselines.machines for each in machine.teaching.outcomes}

    def restart(self) -> None:
        """Begin from what is on the disk, as after a kill."""
        self.sensitivity = Sensitivity(self.file.with_name("pump"))
        feeds: Mapping[str, Any] = {"pump": self}
        self.service = AlarmService(self.setup, "m", PLAN, feeds, self._on_update, self.now)
        self.service.step(self.now)

    def feed_rows(self, readings: Iterable[tuple[str, float, Any]]) -> list[tuple[str, float, bool]]:
        answers = super().feed_rows(readings)
        self.service.step(self.now)
        return answers

    def learn(self, machine: str, until: float | None) -> None:
        """Begin a learning period, or with None leave it."""
        is_first = self.now == self._began_at or not self.baselines.for_signature().number_of(machine)
        period = LearningPeriod(f"p{self.now:.0f}", self.now, until, is_first) if until else None
        self._change(machine, learning=period)
        self._send()

    def close(self, number: int, verdict: Any, **fields: Any) -> str:
        """Give a verdict, and return the node's problem with it."""
        alarm = self.alarms[number - 1]
        self.now += 0.001
        given = GivenVerdict(
            alarm=number,
            model="m",
            episodes=(alarm.key,),
            verdict=verdict,
            since=alarm.started_at,
            at=self.now,
            user="anna",
        )
        self._change(alarm.machine.name, closed=(*self._change(alarm.machine.name).closed[-16:], alarm.key))
        self._send(replace(given, **fields))
        return self.report.verdicts[0].problem

    def release(self, number: int) -> None:
        """End an alarm that only stands, with the machine's next answer."""
        alarm = self.alarms[number - 1]
        assert alarm.change
        self._change(alarm.machine.name, released=(*self._change(alarm.machine.name).released[-16:], alarm.change))
        self._send()

    def refit(self, follows_recordings: bool = False) -> None:
        self.store.expire(self.now, self.setup.alarms.evidence_days if self.setup.alarms else 0)
        job = job_from(self._spec | {"retrain": {"model": "m:1", "old_rows": follows_recordings / 2}})
        self._train(
            RefitBackend(job, *self._arguments, parent=str(self.file), machines=partial(self.store.machines, "m"))
        )

    def _train(self, backend: BaselineRounds[Any]) -> None:
        backend.assign({"t": 0}, 1, self._inputs)
        weights = backend.initial_arrays()
        for number in (1, 2):
            update, metrics = backend.run("train", "t", {"weights": weights}, {"round": number})
            inputs = {"weights": weights, "mean": update["weights"]}
            weights = backend.run("aggregate", "t", inputs, {"round": number, **metrics})[0]["weights"]
        content = bytes(weights.encode(result_metadata(job_card("m", backend.job, 1, self._inputs))))
        self.file.write_bytes(content)
        self.baselines = read_baselines("m", content, self._inputs)
        self.model, self.version = LocalModel.of_export("m", export_source(content)), self.version + 1

    def _change(self, machine: str, **fields: Any) -> MachineSettings:
        self._settings[machine] = replace(
            self._settings.get(machine) or MachineSettings(MachineId("pump", machine)), **fields
        )
        return self._settings[machine]

    def _send(self, *verdicts: GivenVerdict) -> None:
        content = msgspec.msgpack.encode(WatchSettings(tuple(self._settings.values()), verdicts=verdicts))
        self.service.step(self.now, SignedSettings("s", self.report.challenge, content))

    def _on_update(self, update: AlarmUpdate) -> None:
        self.report = update.worker
        self._episodes |= {each.key: each for each in update.episodes}
