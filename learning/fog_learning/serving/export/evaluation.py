"""Evaluates a model that was exported to ONNX on the rows of a node's data set.

An export job uses this to measure how much a lower precision costs, and how well the side heads do. The rows are raw,
because normalisation is part of the ONNX graph.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np
from msgspec import Struct

from fog_common.errors import ConfigError
from fog_common.wire.data.inputs import Scale
from fog_learning.core.arrays import Array
from fog_learning.core.evaluation.baselines import without_baselines
from fog_learning.core.evaluation.evaluation_sums import evaluation_metrics, regression_partial_result
from fog_learning.serving.export.files import BATCH_ROWS, ExportFiles
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.scale import SCALE_INPUTS

_RUN_FAILED_MESSAGE: Final = "the model fails on rows of this node; give the data with which it was trained"


class RawRows(Struct, frozen=True):
    """Unscaled examples with their labels."""

    inputs: dict[str, Array]
    """An array of shape (rows, *shape) for each input, by name."""
    labels: Array
    """The class index of each row, or floating-point regression targets."""
    scale: Scale | None = None
    """This node's normalisation parameters, if each node has different ones and the model takes them as inputs."""

    def batches(self, session: ProbeSession) -> Iterator[dict[str, Array]]:
        """Yield batches of all the model's inputs, in the types that it takes."""
        scale_inputs = {key: np.array(getattr(self.scale, key), np.float64) for key in SCALE_INPUTS if self.scale}
        for start in range(0, len(self.labels), BATCH_ROWS):
            yield scale_inputs | {
                name: np.asarray(rows[start : start + BATCH_ROWS]).astype(session.dtypes[name])
                for name, rows in self.inputs.items()
            }


def compute_outputs(session: ProbeSession, rows: RawRows) -> Array:
    """Return the (rows, outputs) array. A ConfigError omits the runtime's message, which may quote a row."""
    try:
        return np.concatenate([session.run(batch)[0] for batch in rows.batches(session)])
    except ConfigError:
        raise ConfigError(_RUN_FAILED_MESSAGE) from None


def exit_scores(files: ExportFiles, rows: RawRows) -> tuple[dict[str, Array], Array]:
    """Return the scores of each side head by block, and those of the full model, each (rows, classes).

    Raises ConfigError as `compute_outputs` does.
    """
    blocks = {name: ProbeSession(files.contents[file.digest]) for name, file in files.export.blocks.items()}
    heads = {name: ProbeSession(files.contents[head.file.digest]) for name, head in files.export.exits.items()}
    scores: dict[str, list[Array]] = {name: [] for name in heads}
    final_scores = []
    try:
        for tensors in rows.batches(next(iter(blocks.values()))):
            for name, block in blocks.items():
                outputs = block.run(tensors)
                tensors.update(zip((spec.name for spec in block.outputs), outputs, strict=True))
                if name in heads:
                    scores[name].append(heads[name].run(tensors)[0])
            final_scores.append(outputs[0])
    except ConfigError:
        raise ConfigError(_RUN_FAILED_MESSAGE) from None
    return {name: np.concatenate(batches) for name, batches in scores.items()}, np.concatenate(final_scores)


def evaluate_metrics(session: ProbeSession, rows: RawRows) -> dict[str, float]:
    """Return accuracy, or rmse and r2, on at least one row. Raises ConfigError if an output is not finite."""
    outputs = compute_outputs(session, rows)
    if not np.isfinite(outputs).all():
        raise ConfigError("the model's outputs are not finite on this node's held-out examples")
    if rows.labels.dtype.kind != "f":
        return {"accuracy": float((outputs.argmax(1) == rows.labels).mean())}
    targets = rows.labels.reshape(outputs.shape)
    mean_squared_errors = np.square(outputs - targets).mean(0).tolist()
    # rmse and r2 follow from each target's mean squared error, mean and variance.
    statistics = regression_partial_result(mean_squared_errors, targets.mean(0).tolist(), targets.var(0).tolist())
    return without_baselines(evaluation_metrics(statistics))


def metric_degradation(before: dict[str, float], after: dict[str, float]) -> dict[str, float]:
    """Return by how much each metric has become worse, rounded to remove floating-point noise."""
    return {
        name: round(after[name] - value if name == "rmse" else value - after[name], 12)
        for name, value in before.items()
    }
