"""One run of a star whose nodes are in a cell with a link mode."""

from __future__ import annotations

from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from fog_lab.papers.backend import read_once
from fog_lab.papers.stage import CLOUD, Stage, star
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.cell import Cell
from fog_sim.links import CellModel, NodeModel
from fog_sim.radio.report import RadioReport, radio_report


class CellRun(Struct, frozen=True, kw_only=True):
    job: dict[str, Any]
    """A job file without `name` and `seed`."""
    nodes: int
    cell: CellModel
    node: NodeModel = NodeModel()

    def stage(self, seed: int) -> Stage:
        """seed: of the job, the places and the fading."""
        spec = {"name": "wireless", **self.job, "seed": seed}
        rows = TorchBackend(job_from(spec), {}, self.nodes, device="cpu", threads=1, read=read_once).rows
        tasks = [task if task.slot < 0 else replace(task, rows=len(rows.train(task.slot))) for task in star(spec, self.nodes)]
        return Stage(spec, tasks, model=lambda task: CLOUD if task.slot < 0 else self.node, cell=Cell(self.cell, seed), seed=seed)

    def play(self, seed: int, seconds: float | None = None) -> RadioReport:
        """seconds: of job time, after which no round counts; None: all rounds of the job."""
        stage = self.stage(seed)
        assert stage.station is not None
        history = stage.run(done=lambda closed: seconds is not None and bool(closed) and closed[-1].closed_at > seconds).history
        return radio_report(stage.station.log, [record for record in history if seconds is None or record.closed_at <= seconds], stage.station.air)
