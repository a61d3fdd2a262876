"""One run of `early-exit`: a simulated fleet trains and exports a model with two side heads, and the test rows pass through the exported files."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, Final, Literal

import numpy as np
from msgspec import Struct, field

from fog_common.errors import JobFailed
from fog_common.files.store import load_file
from fog_common.wire.api.models import files_of
from fog_common.wire.api.requests import ReadModel
from fog_common.wire.serving.deployment import EarlyExit, TensorSpec
from fog_learning.core.arrays import Array
from fog_learning.data.loading import load_dataset
from fog_learning.serving.exits.choice import chosen_exits
from fog_learning.serving.exits.table import endings
from fog_learning.serving.export.files import BATCH_ROWS, ExportFiles
from fog_learning.serving.export.trial_run import TrialSession
from fog_learning.serving.inference.scores import confidence
from fog_learning.serving.inference.segments import packed, unpacked
from fog_learning.serving.inference.split_settings import Coding, row_bytes
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.runs.progress import advance
from fog_sim.world import Simulation

NAME: Final = "early-exit"
LIMIT_S: Final = 1e5
Carried = Literal["picture float32", "picture uint8", "activations float32", "activations float16", "activations int8"]
"""The payload of a request from one tier to the next."""
PAYLOADS: Final[dict[Carried, Coding]] = {
    "picture float32": "plain",
    "picture uint8": "bytes",
    "activations float32": "plain",
    "activations float16": "float16",
    "activations int8": "int8",
}
PLACES: Final = {"none": (), "device": (0,), "edge": (1,), "both": (0, 1)}
"""Where exits are open -> their tiers. The device has the model's first block, the edge the second, and the cloud all others."""


class ExitFigures(Struct, frozen=True):
    """One way to serve, in the mean of the test rows."""

    accuracy: float
    ended: tuple[float, float]
    """Shares of the rows that end on the device, and at the edge."""
    sent_bytes: tuple[float, float]
    """Payload that leaves the device, and the edge."""


class ExitRun(Struct, frozen=True):
    figures: dict[str, dict[Carried, ExitFigures]]
    """By the keys of PLACES."""
    exits: dict[str, tuple[EarlyExit, ...]]
    """By the same keys: as the held-out training rows have decided."""
    held_out_rows: int
    test_rows: int


class ExitSetup(Struct, frozen=True, kw_only=True):
    data: str
    model: dict[str, Any] = field(default_factory=lambda: {"name": "cnn"})
    exits: tuple[str, str] = ("c1", "c2")
    """The first two blocks."""
    nodes: int = 4
    rounds: int = 15
    local_steps: int = 100
    lr: float = 0.02
    most_lost: float = 0.005

    def job(self, seed: int, heads: bool = True) -> dict[str, Any]:
        """The job with side heads rates nothing, so that no test row is read before the thresholds are fixed."""
        return {
            "name": NAME,
            "method": {"name": "fedavg", "local_steps": self.local_steps},
            "model": self.model | ({"exits": list(self.exits)} if heads else {}),
            "data": {"name": self.data},
            "train": {"rounds": self.rounds, "batch_size": 32, "lr": self.lr, "momentum": 0.9},
            "evaluation": {"where": "none"} if heads else {"every": self.rounds},
            "seed": seed,
        }

    def plain_accuracy(self, seed: int) -> float:
        """Of the same job without side heads, which trains on all training rows."""
        return float(_finished(self._world(seed), self.job(seed, heads=False))["metrics"]["accuracy"])

    def exported(self, seed: int) -> ExportFiles:
        """The float32 export as the registry has it after the two jobs."""
        world, model = self._world(seed), {"registry": NAME, "precision": "float32"}
        _finished(world, self.job(seed))
        _finished(world, {"name": "table", "method": {"name": "export"}, "model": model, "data": {"name": self.data}, "nodes": {"count": 1}})
        while (details := world.coordinator.ask(ReadModel(NAME))).pending:
            world.kernel.run(world.kernel.now + 1.0)
        if why := details.version.failed.get("float32"):
            raise JobFailed(why)
        export = details.version.exports["float32"]
        return ExportFiles(export, {file.digest: load_file(world.coordinator.files, file) for file in files_of(export)})

    def run(self, seed: int) -> ExitRun:
        files = self.exported(seed)
        exits = {place: chosen_exits(files.export, [self.exits[tier] for tier in tiers], self.most_lost) for place, tiers in PLACES.items()}
        assert files.export.exit_table is not None
        dataset = load_dataset(self.data, {}, os.environ)
        figures: dict[str, dict[Carried, ExitFigures]] = {place: {} for place in PLACES}
        borders = [files.export.borders[name].tensor for name in self.exits]
        for payload, coding in PAYLOADS.items():
            scores = _scores(files, self.exits, dataset.test_x, payload)
            tensors = [files.export.signature.inputs[0]] * 2 if payload.startswith("picture") else borders
            for place, tiers in PLACES.items():
                threshold = exits[place][0].threshold if tiers else 1.0
                figures[place][payload] = served(scores, dataset.test_y, tiers, threshold, [row_bytes(each, coding) for each in tensors])
        return ExitRun(figures, exits, files.export.exit_table.rows, len(dataset.test_y))

    def _world(self, seed: int) -> Simulation:
        return Simulation(self.nodes, PRESETS["lan"], torch_backend, seed=seed)


def served(scores: Sequence[Array], labels: Array, tiers: Sequence[int], threshold: float, link_bytes: Sequence[int]) -> ExitFigures:
    """scores: of the device's head, the edge's head and the whole model. tiers: whose exits are open. link_bytes: of one row behind device and edge."""
    ends = endings([confidence(scores[tier]) if tier in tiers else np.zeros(len(labels)) for tier in (0, 1)], threshold)
    answers = np.choose(ends, [each.argmax(1) for each in scores])
    device, edge = (float((ends == tier).mean()) for tier in (0, 1))
    return ExitFigures(float((answers == labels).mean()), (device, edge), ((1 - device) * link_bytes[0], (1 - device - edge) * link_bytes[1]))


def as_received(values: Array, payload: Carried) -> Array:
    """(rows, …) activations as the next tier computes with them; with a picture it has computed them itself."""
    activations = payload.removeprefix("activations ") if payload.startswith("activations") else "float32"
    return unpacked(packed(values, activations), TensorSpec("border", "FP32", values.shape), activations)


def _scores(files: ExportFiles, cuts: Sequence[str], rows: Array, payload: Carried) -> list[Array]:
    """Of the side head before each cut, and of the whole model."""
    blocks = {name: TrialSession(files.contents[file.digest]) for name, file in files.export.blocks.items()}
    heads = {name: TrialSession(files.contents[files.export.exits[name].file.digest]) for name in cuts}

    def passed(value: Array) -> list[Array]:
        scores = []
        for name, block in blocks.items():
            value = block.run({block.inputs[0].name: value})[0]
            if name in heads:
                scores.append(heads[name].run({block.outputs[0].name: value})[0])
                value = as_received(value, payload)
        return [*scores, value]

    return [np.concatenate(parts) for parts in zip(*(passed(rows[at : at + BATCH_ROWS]) for at in range(0, len(rows), BATCH_ROWS)), strict=True)]


def _finished(world: Simulation, job: dict[str, Any]) -> dict[str, Any]:
    """The STATUS at its end. JobFailed."""
    status = world.run(world.submit(job), LIMIT_S, on_progress=lambda closed, rounds: advance(closed / rounds) if rounds else None)
    if status["state"] != "finished":
        raise JobFailed(f"{job['name']}: {status['line']}")
    return status
