"""Raw rows for an exported model, and its metrics on them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np
from msgspec import Struct

from fog_common.errors import ConfigError
from fog_common.wire.data.inputs import Scale
from fog_learning.core.arrays import Array
from fog_learning.core.evaluation_sums import rated_numbers, regression_part
from fog_learning.serving.export.files import BATCH_ROWS, ExportFiles
from fog_learning.serving.export.scale import SCALE_INPUTS
from fog_learning.serving.export.trial_run import TrialSession

_FAILS: Final = "the model fails on rows of this node; give the data with which it was trained"


class RawRows(Struct, frozen=True):
    """Examples as they are stored."""

    inputs: dict[str, Array]
    """Name of an input -> (rows, *shape)."""
    labels: Array
    """(rows,) numbers of classes, or targets in floating point."""
    scale: Scale | None = None
    """For `Signature.own_scale`."""

    def batches(self, session: TrialSession) -> Iterator[dict[str, Array]]:
        """All inputs of the session's model, in its types."""
        numbers = {} if self.scale is None else {key: np.array(getattr(self.scale, key), np.float64) for key in SCALE_INPUTS}
        for first in range(0, len(self.labels), BATCH_ROWS):
            yield numbers | {name: np.asarray(rows[first : first + BATCH_ROWS]).astype(session.dtypes[name]) for name, rows in self.inputs.items()}


def outputs_of(session: TrialSession, rows: RawRows) -> Array:
    """(rows, outputs). ConfigError without the runtime's reason, which may quote a value of a row."""
    try:
        return np.concatenate([session.run(batch)[0] for batch in rows.batches(session)])
    except ConfigError:
        raise ConfigError(_FAILS) from None


def exit_scores(files: ExportFiles, rows: RawRows) -> tuple[dict[str, Array], Array]:
    """(block -> scores of its side head, scores of the whole model), each (rows, classes). ConfigError as of `outputs_of`."""
    blocks = {name: TrialSession(files.contents[file.digest]) for name, file in files.export.blocks.items()}
    heads = {name: TrialSession(files.contents[head.file.digest]) for name, head in files.export.exits.items()}
    scores: dict[str, list[Array]] = {name: [] for name in heads}
    whole = []
    try:
        for values in rows.batches(next(iter(blocks.values()))):
            for name, block in blocks.items():
                value = values[block.outputs[0].name] = block.run(values)[0]
                if name in heads:
                    scores[name].append(heads[name].run(values)[0])
            whole.append(value)
    except ConfigError:
        raise ConfigError(_FAILS) from None
    return {name: np.concatenate(parts) for name, parts in scores.items()}, np.concatenate(whole)


def metrics(session: TrialSession, rows: RawRows) -> dict[str, float]:
    """accuracy, or rmse and r2, on at least one row. ConfigError for outputs that are not finite."""
    outputs = outputs_of(session, rows)
    if not np.isfinite(outputs).all():
        raise ConfigError("the model's outputs are not finite on this node's held-out examples")
    if rows.labels.dtype.kind != "f":
        return {"accuracy": float((outputs.argmax(1) == rows.labels).mean())}
    targets = rows.labels.reshape(outputs.shape)
    return rated_numbers(regression_part(np.square(outputs - targets).mean(0).tolist(), targets.mean(0).tolist(), targets.var(0).tolist()))


def lost(before: dict[str, float], after: dict[str, float]) -> dict[str, float]:
    """Metric -> by how much it has become worse."""
    return {name: round(after[name] - value if name == "rmse" else value - after[name], 12) for name, value in before.items()}
