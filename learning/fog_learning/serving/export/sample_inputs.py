"""The rows of a node's data set as an exported model takes them."""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.serving.deployment import ServedColumn, Signature
from fog_learning.core.arrays import Array
from fog_learning.data import Dataset
from fog_learning.data.requests.served_columns import column_inputs
from fog_learning.data.splits.views import seen
from fog_learning.job.sections import JobFile
from fog_learning.job.views import WHOLE, View
from fog_learning.serving.export.evaluation import RawRows
from fog_learning.serving.export.plan import ExportPlan


def model_rows(dataset: Dataset, job: JobFile, plan: ExportPlan, card: ModelCard, signature: Signature, node: str) -> tuple[RawRows, RawRows]:
    """(training rows for a calibration, held-out rows). ConfigError if shape, columns or classes are not the model's, or the node has no scale."""
    views = replace(job.data, views=plan.views).seen
    if card.sources:
        views = {name: views.get(name, View(channels=list(source.channels))) for name, source in card.sources.items()}
    views = views or {"": WHOLE}
    _check_fit(dataset, list(views.values()), signature)
    if signature.own_scale and node not in card.scales:
        raise ConfigError("each node scaled its data separately (data.scale: per_node); name one that has trained the model: --on node=NAME")

    def rows(x: Array, y: Array, ids: Array | None) -> RawRows:
        assert ids is not None
        parts = {name: seen(x, ids, view, "view", job.seed, name) for name, view in views.items()}
        if card.sources:
            return RawRows(parts, y)
        scale = card.scales[node] if signature.own_scale else None
        every = list(parts.values())
        return RawRows(_inputs(np.concatenate(every) if every[1:] else every[0], dataset, signature), np.concatenate([y] * len(parts)), scale)

    drawn = dataset.numbered().limited(plan.calibration_rows, None, job.seed)
    return rows(drawn.train_x, drawn.train_y, drawn.ids), rows(drawn.test_x, drawn.test_y, drawn.test_ids)


def exit_rows(held_out: Dataset, job: JobFile, plan: ExportPlan, card: ModelCard, signature: Signature, node: str) -> RawRows:
    """The rows for a table of side heads: each in one of the views, since a margin needs rows that are independent. ConfigError as of `model_rows`."""
    rows = model_rows(held_out, job, replace(plan, calibration_rows=plan.exit_rows), card, signature, node)[0]
    count = min(len(held_out.train_y), plan.exit_rows)
    chosen = np.arange(count) + count * (np.arange(count) % (len(rows.labels) // count))
    return replace(rows, inputs={name: each[chosen] for name, each in rows.inputs.items()}, labels=rows.labels[chosen])


def _inputs(x: Array, dataset: Dataset, signature: Signature) -> dict[str, Array]:
    """x: as the data set holds rows, with a word as its place among the words of its column, and NaN for a missing one."""
    if not signature.columns:
        return {signature.inputs[0].name: x}
    places, words = {name: at for at, name in enumerate(signature.features)}, {column.name: column.words for column in dataset.columns}

    def values(column: ServedColumn) -> Array:
        own = x[:, places[column.name]]
        return np.array([*words[column.name], ""], object)[np.nan_to_num(own, nan=-1).astype(int)] if column.kind == "word" else own

    return {spec.name: np.stack([values(column) for column in columns], axis=1) for spec, columns in column_inputs(signature)}


def _check_fit(dataset: Dataset, views: list[View], signature: Signature) -> None:
    def misfit(what: str, found: object, wanted: object) -> ConfigError:
        return ConfigError(
            f"data set {dataset.name} has {what} {str(found)[:200]}, the model {str(wanted)[:200]}; give the data with which it was trained"
        )

    for slot, view in enumerate(views):
        shape = (len(signature.columns),) if signature.columns else signature.inputs[min(slot, len(signature.inputs) - 1)].shape[1:]
        if view.misfit(dataset.input_shape) or view.shape(dataset.input_shape) != shape:
            raise misfit("examples of shape", dataset.input_shape, shape)
    if (features := views[0].of(dataset.features)) != signature.features:
        raise misfit("the columns", features, signature.features)
    words = [column.name for column in dataset.columns if column.kind == "word" and column.name in features]
    if words != (wanted := [column.name for column in signature.columns or () if column.kind == "word"]):
        raise misfit("words in the columns", words, wanted)
    if dataset.class_names != signature.classes[: len(dataset.class_names)]:
        raise misfit("the classes", dataset.class_names, signature.classes)
    outputs = signature.outputs[0].shape[-1]
    if dataset.classes > outputs or (dataset.classes < outputs and not signature.classes):
        raise misfit("a number of classes or targets of", dataset.classes, outputs)
