"""One run of the experiment `early-exit`, which follows BranchyNet (Teerapittayanon et al. 2016).

Simulated nodes train a model with two side heads, which are extra classifiers after early blocks (groups of layers).
The model is exported as one ONNX file per block and per head. The test rows (images) then pass through these files
as they would pass through three tiers: a device, an edge node and the cloud. A row ends at the first head that is
confident enough.
"""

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
from fog_learning.serving.exits.choice import choose_exits
from fog_learning.serving.exits.table import exit_indices
from fog_learning.serving.export.files import BATCH_ROWS, ExportFiles
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.inference.packing import pack_tensor, unpack_tensor
from fog_learning.serving.inference.scores import confidence
from fog_learning.serving.inference.split_settings import Coding, packed_bytes
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.runs.progress import report_progress
from fog_sim.world import Simulation

NAME: Final = "early-exit"
LIMIT_S: Final = 1e5
"""The simulated seconds after which a job is given up."""
PayloadKind = Literal[
    "picture float32", "picture uint8", "activations float32", "activations float16", "activations int8"
]
"""The payload of a request from one tier to the next: the input image ("picture"), or the activations at the cut."""
PAYLOADS: Final[dict[PayloadKind, Coding]] = {
    "picture float32": "plain",
    "picture uint8": "bytes",
    "activations float32": "plain",
    "activations float16": "float16",
    "activations int8": "int8",
}
"""How each payload is encoded: `plain` keeps float32, and `bytes` is one byte per pixel."""
EXIT_OPTIONS: Final = {"none": (), "device": (0,), "edge": (1,), "both": (0, 1)}
"""The tiers at which a request may exit early under each option. The device (0) has the model's first block, the edge
(1) has the second, and the cloud has the rest.
"""


class ExitMetrics(Struct, frozen=True):
    """The results of serving with one exit option and one payload, averaged over the test rows."""

    accuracy: float
    ended: tuple[float, float]
    """The fractions of the rows that are answered on the device, and at the edge."""
    sent_bytes: tuple[float, float]
    """The mean payload bytes per request that leave the device, and that leave the edge."""


class ExitRun(Struct, frozen=True):
    """The results of one seed."""

    figures: dict[str, dict[PayloadKind, ExitMetrics]]
    """The metrics for each key of EXIT_OPTIONS and each kind of payload."""
    exits: dict[str, tuple[EarlyExit, ...]]
    """The exits for each key of EXIT_OPTIONS, with the thresholds that were chosen on held-out training rows."""
    held_out_rows: int
    test_rows: int


class ExitSetup(Struct, frozen=True, kw_only=True):
    """The parameters of a run. `most_lost` is the maximum accuracy that the exits' thresholds may give up."""

    data: str
    model: dict[str, Any] = field(default_factory=lambda: {"name": "cnn"})
    exits: tuple[str, str] = ("c1", "c2")
    """The blocks that get a side head, which are the model's first two."""
    nodes: int = 4
    rounds: int = 15
    local_steps: int = 100
    lr: float = 0.02
    most_lost: float = 0.005

    def job(self, seed: int, with_side_heads: bool = True) -> dict[str, Any]:
        """Return the training job.

        A job with side heads is not evaluated, so no test row is read before the thresholds are fixed.
        """
        return {
            "name": NAME,
            "method": {"name": "fedavg", "local_steps": self.local_steps},
            "model": self.model | ({"exits": list(self.exits)} if with_side_heads else {}),
            "data": {"name": self.data},
            "train": {"rounds": self.rounds, "batch_size": 32, "lr": self.lr, "momentum": 0.9},
            "evaluation": {"where": "none"} if with_side_heads else {"every": self.rounds},
            "seed": seed,
        }

    def accuracy_without_heads(self, seed: int) -> float:
        """Return the accuracy of the same job without side heads, which trains on all training rows."""
        status = _run_to_end(self._new_simulation(seed), self.job(seed, with_side_heads=False))
        return float(status["metrics"]["accuracy"])

    def train_and_export(self, seed: int) -> ExportFiles:
        """Train the model, and return its float32 ONNX files from the coordinator's model registry.

        A second job, with the method `export`, adds the exit table. It records how the side heads do on held-out
        training rows at each threshold.
        """
        simulation = self._new_simulation(seed)
        model = {"registry": NAME, "precision": "float32"}
        _run_to_end(simulation, self.job(seed))
        export_job = {
            "name": "table",
            "method": {"name": "export"},
            "model": model,
            "data": {"name": self.data},
            "nodes": {"count": 1},
        }
        _run_to_end(simulation, export_job)
        while (details := simulation.coordinator.ask(ReadModel(NAME))).pending:
            simulation.kernel.run(simulation.kernel.now + 1.0)
        if reason := details.version.failed.get("float32"):
            raise JobFailed(reason)
        export = details.version.exports["float32"]
        return ExportFiles(
            export, {file.digest: load_file(simulation.coordinator.files, file) for file in files_of(export)}
        )

    def run(self, seed: int) -> ExitRun:
        """Train a model, choose its thresholds, and measure every exit option with every payload."""
        files = self.train_and_export(seed)
        exits = {
            exit_option: choose_exits(files.export, [self.exits[tier] for tier in tiers], self.most_lost)
            for exit_option, tiers in EXIT_OPTIONS.items()
        }
        assert files.export.exit_table is not None
        dataset = load_dataset(self.data, {}, os.environ)
        metrics: dict[str, dict[PayloadKind, ExitMetrics]] = {exit_option: {} for exit_option in EXIT_OPTIONS}
        # A block's "border" is the cut point after it.
        cut_tensors = [files.export.borders[name].tensor for name in self.exits]
        for payload, coding in PAYLOADS.items():
            scores = _head_scores(files, self.exits, dataset.test_x, payload)
            # The tensors that leave the device and the edge.
            tensors = [files.export.signature.inputs[0]] * 2 if payload.startswith("picture") else cut_tensors
            for exit_option, tiers in EXIT_OPTIONS.items():
                threshold = exits[exit_option][0].threshold if tiers else 1.0  # all exits have the same one
                link_bytes = [packed_bytes(tensor.datatype, tensor.concrete_shape(1, 1), coding) for tensor in tensors]
                metrics[exit_option][payload] = serving_metrics(scores, dataset.test_y, tiers, threshold, link_bytes)
        return ExitRun(metrics, exits, files.export.exit_table.rows, len(dataset.test_y))

    def _new_simulation(self, seed: int) -> Simulation:
        return Simulation(self.nodes, PRESETS["lan"], torch_backend, seed=seed)


def serving_metrics(
    scores: Sequence[Array], labels: Array, tiers: Sequence[int], threshold: float, link_bytes: Sequence[int]
) -> ExitMetrics:
    """Return the accuracy, exit shares and bytes of serving with these exits.

    Args:
        scores: The class scores of the device's head, the edge's head and the full model.
        labels: The true classes.
        tiers: The tiers whose exits are enabled.
        threshold: The confidence that a request needs to exit.
        link_bytes: The bytes of one row when it leaves the device, and when it leaves the edge.
    """
    exit_tiers = exit_indices(
        [confidence(scores[tier]) if tier in tiers else np.zeros(len(labels)) for tier in (0, 1)], threshold
    )
    predictions = np.choose(exit_tiers, [head_scores.argmax(1) for head_scores in scores])
    device_share, edge_share = (float((exit_tiers == tier).mean()) for tier in (0, 1))
    return ExitMetrics(
        float((predictions == labels).mean()),
        (device_share, edge_share),
        ((1 - device_share) * link_bytes[0], (1 - device_share - edge_share) * link_bytes[1]),
    )


def as_received(values: Array, payload: PayloadKind) -> Array:
    """Return a batch of activations as the next tier sees them after encoding and decoding.

    If the payload is the image, that tier computes the activations itself, so they are exact.
    """
    activations = payload.removeprefix("activations ") if payload.startswith("activations") else "float32"
    return unpack_tensor(pack_tensor(values, activations), TensorSpec("border", "FP32", values.shape), activations)


def _head_scores(files: ExportFiles, cuts: Sequence[str], rows: Array, payload: PayloadKind) -> list[Array]:
    """Return the class scores of the side head before each cut point, followed by those of the full model."""
    # One onnxruntime session for each file.
    blocks = {name: ProbeSession(files.contents[file.digest]) for name, file in files.export.blocks.items()}
    heads = {name: ProbeSession(files.contents[files.export.exits[name].file.digest]) for name in cuts}

    def forward(value: Array) -> list[Array]:
        scores = []
        for name, block in blocks.items():
            value = block.run({block.inputs[0].name: value})[0]
            if name in heads:
                scores.append(heads[name].run({block.outputs[0].name: value})[0])
                value = as_received(value, payload)
        return [*scores, value]

    scores_by_batch = (forward(rows[offset : offset + BATCH_ROWS]) for offset in range(0, len(rows), BATCH_ROWS))
    return [np.concatenate(batches) for batches in zip(*scores_by_batch, strict=True)]


def _run_to_end(world: Simulation, job: dict[str, Any]) -> dict[str, Any]:
    """Run a job in the simulation `world`, and return its final status. Raise JobFailed if it does not finish."""

    def on_progress(closed_rounds: int, rounds: int) -> None:
        if rounds:
            report_progress(closed_rounds / rounds)

    status = world.run(world.submit(job), LIMIT_S, on_progress=on_progress)
    if status["state"] != "finished":
        raise JobFailed(f"{job['name']}: {status['line']}")
    return status
