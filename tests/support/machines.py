"""Made-up machines, and the model `baseline` trained on them by the real backends without a fleet."""

from __future__ import annotations

import numpy as np
import pandas as pd

from fog_common.wire.data.baselines import MachinePlace
from fog_coordinator.registry.baseline_report import baseline_report
from fog_learning.core.arrays import Arrays
from fog_learning.core.model_card import job_card, result_metadata
from fog_learning.data.scaling import derive_model_inputs
from fog_learning.models.baseline import read_baselines
from fog_learning.serving.export.source import export_source
from fog_learning.training.backends.baseline.readings import BaselineBackend
from fog_learning.validation.job_reader import job_from
from foglearn.answers.local_model import LocalModel
from support.answers import answers_of
from support.sensors import START

JOB = {"name": "m", "method": {"name": "fedavg"}, "model": {"name": "baseline"}}
WINDOWS = {"length": 10, "step": 2, "time": "time"}


def pump(speed, seed=0, size=1.0):
    """Return a reading a second of a pump at these speeds, or of one that runs for so many rows."""
    speed = np.ones(speed) if isinstance(speed, int) else np.asarray(speed, float)
    rng = np.random.default_rng(seed)
    columns = {
        "time": pd.to_datetime(START + np.arange(len(speed)), unit="s"),
        "current": rng.normal(11 * size * speed, 0.1).round(3),
        "flow": rng.normal(90 * size * speed, 0.8).round(3),
        "pressure": rng.normal(0.2 + 2 * speed, 0.03).round(3),
    }
    return pd.DataFrame(columns)


def cycling(rows, on=70, off=50, unevenness=0.0, seed=0):
    lengths = np.tile([on, off], rows // off) * np.random.default_rng(seed).lognormal(0, unevenness, rows // off * 2)
    return np.repeat(np.tile([1.0, 0.0], rows // off), lengths.round().astype(int))[:rows]


def hall(**tables):
    return pd.concat([table.assign(machine=name) for name, table in tables.items()])


def as_recording(table):
    series = "r1-1 " + table["machine"] if "machine" in table else "r1-1"
    wide = table.assign(recording=series).drop(columns="machine", errors="ignore")
    return wide.melt(["time", "recording"], var_name="quantity").dropna().sort_values("time", kind="stable")


class Trained:
    """Each table is one node's. A single one without a place counts as a file of this machine."""

    def __init__(self, folder, *tables, places=None, withhold=(), **data):
        self.folder = folder
        group = next((name for name in ("machine", "recording") if name in tables[0]), None)
        windows = WINDOWS | ({"group": group} if group else {})
        job = job_from(JOB | {"data": {"name": "log", "windows": windows} | data})
        places = places or [MachinePlace(f"pi-{slot}" if len(tables) > 1 else "") for slot in range(len(tables))]
        self.nodes = []
        for slot, (table, place) in enumerate(zip(tables, places, strict=True)):
            table.to_csv(file := folder / f"normal-{slot}.csv", index=False)
            node = BaselineBackend(job, {"t": slot}, len(tables), {"log": str(file)}, place, () if slot else withhold)
            assert node.preflight() == []
            self.nodes.append(node)
        self.warnings = [text for node in self.nodes for text in node.warnings]
        self.inputs = derive_model_inputs(job.data, [node.examples for node in self.nodes])
        self.server = BaselineBackend(job, {}, len(tables))
        for slot, node in enumerate([*self.nodes, self.server]):
            node.assign({"t": slot}, len(tables), self.inputs)
        self.sent = self._round(self.server.initial_arrays(), 1)
        self.content = bytes(self._round(self.sent, 2).encode(result_metadata(job_card("m", job, 1, self.inputs))))
        self.file = folder / "m.safetensors"
        self.file.write_bytes(self.content)
        self.baselines = read_baselines("m", self.content, self.inputs)
        self.report = baseline_report(self.baselines, self.inputs.features, 2)
        self.export = export_source(self.content)
        self.model = LocalModel.of_export("m", self.export)

    def _round(self, weights, number):
        total, self.updates = {}, []
        for node in self.nodes:
            outputs, metrics = node.run("train", "t", {"weights": weights}, {"round": number})
            self.updates.append(Arrays.decode(outputs["weights"].encode()))
            inputs = total | {"add": self.updates[-1], "like": weights}
            total, counted = self.server.run("accumulate", "s", inputs, {"n": metrics["examples"]})
        inputs = {"weights": weights, "mean": self.server.run("mean", "s", total, {})[0]["weights"]}
        return self.server.run("aggregate", "s", inputs, {"round": number, "examples": counted["n"]})[0]["weights"]

    @property
    def choices(self):
        return {machine.machine: machine.baseline for machine in self.report.machines}

    def replay(self, table, machine=""):
        table.to_csv(file := self.folder / "later.csv", index=False)
        return answers_of(self.model, file, machine=machine)

    def alarm_rows(self, table, machine=""):
        """Return the row at which each alarm begins."""
        return [
            pd.Timestamp(alarm["start"][:19]).timestamp() - START for alarm in self.replay(table, machine)["alarms"]
        ]
