"""Samples rows from a node's data set, to calibrate and evaluate a model that was exported to ONNX.

The rows are put into the form that the model's `Signature` asks for. They stay raw, because the model applies the scale
by itself. With `signature.own_scale`, it takes each node's scale as extra inputs. `card` describes the trained model,
and `plan` has the export job's settings.

A model with `card.sources` has one input for each view. Any other model gets the rows of all views, one view after
another.
"""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.serving.deployment import ServedColumn, Signature
from fog_learning.core.arrays import Array
from fog_learning.data import Dataset
from fog_learning.data.requests.served_columns import column_inputs
from fog_learning.data.splits.views import apply_view
from fog_learning.job.sections import JobFile
from fog_learning.job.views import FULL_VIEW, View
from fog_learning.serving.export.evaluation import RawRows
from fog_learning.serving.export.plan import ExportPlan


def calibration_and_test_rows(
    dataset: Dataset, job: JobFile, plan: ExportPlan, card: ModelCard, signature: Signature, node: str
) -> tuple[RawRows, RawRows]:
    """Return training rows for int8 calibration, and held-out rows for evaluation.

    Raises ConfigError if the shape, columns or classes differ from the model's, or if the node has no scale.
    """
    views = replace(job.data, views=plan.views).resolved_views
    if card.sources:
        views = {name: views.get(name, View(channels=list(source.channels))) for name, source in card.sources.items()}
    views = views or {"": FULL_VIEW}
    _check_dataset_matches(dataset, list(views.values()), signature)
    if signature.own_scale and node not in card.scales:
        raise ConfigError(
            "each node scaled its data separately (data.scale: per_node); "
            "name one that has trained the model: --node NAME"
        )

    def to_raw_rows(x: Array, y: Array, ids: Array | None) -> RawRows:
        assert ids is not None
        # The last three arguments seed the view's random transform.
        rows_by_view = {name: apply_view(x, ids, view, "view", job.seed, name) for name, view in views.items()}
        if card.sources:
            return RawRows(rows_by_view, y)
        scale = card.scales[node] if signature.own_scale else None
        view_arrays = list(rows_by_view.values())
        all_rows = np.concatenate(view_arrays) if len(view_arrays) > 1 else view_arrays[0]
        inputs = _to_model_inputs(all_rows, dataset, signature)
        return RawRows(inputs, np.concatenate([y] * len(rows_by_view)), scale)

    sample = dataset.with_row_ids().limit_rows(plan.calibration_rows, None, job.seed)
    calibration_rows = to_raw_rows(sample.train_x, sample.train_y, sample.ids)
    test_rows = to_raw_rows(sample.test_x, sample.test_y, sample.test_ids)
    return calibration_rows, test_rows


def exit_table_rows(
    held_out: Dataset, job: JobFile, plan: ExportPlan, card: ModelCard, signature: Signature, node: str
) -> RawRows:
    """Return the rows on which early exits are measured. Raises ConfigError as `calibration_and_test_rows` does.

    Each example appears in only one of the views, because the confidence bound needs independent rows.
    """
    exit_plan = replace(plan, calibration_rows=plan.exit_rows)
    rows = calibration_and_test_rows(held_out, job, exit_plan, card, signature, node)[0]
    count = min(len(held_out.train_y), plan.exit_rows)
    # `rows` has all examples in the first view, then all in the second, and so on. Take the views in turn.
    view_count = len(rows.labels) // count
    indices = np.arange(count) + count * (np.arange(count) % view_count)
    inputs = {name: array[indices] for name, array in rows.inputs.items()}
    return replace(rows, inputs=inputs, labels=rows.labels[indices])


def _to_model_inputs(x: Array, dataset: Dataset, signature: Signature) -> dict[str, Array]:
    """Convert data set rows to the model's inputs.

    In `x`, the value of a categorical column (kind "word") is its index in the column's vocabulary, or NaN if missing.
    """
    if not signature.columns:
        return {signature.inputs[0].name: x}
    column_indices = {name: index for index, name in enumerate(signature.features)}
    vocabularies = {column.name: column.words for column in dataset.columns}

    def values(column: ServedColumn) -> Array:
        column_values = x[:, column_indices[column.name]]
        if column.kind != "word":
            return column_values
        words = np.array([*vocabularies[column.name], ""], object)  # index -1 gives "", the missing value
        column_words: Array = words[np.nan_to_num(column_values, nan=-1).astype(int)]
        return column_words

    return {
        spec.name: np.stack([values(column) for column in columns], axis=1)
        for spec, columns in column_inputs(signature)
    }


def _check_dataset_matches(dataset: Dataset, views: list[View], signature: Signature) -> None:
    def mismatch_error(what: str, actual: object, expected: object) -> ConfigError:
        return ConfigError(
            f"data set {dataset.name} has {what} {str(actual)[:200]}, the model {str(expected)[:200]}; "
            "give the data with which it was trained"
        )

    for view_index, view in enumerate(views):
        shape: tuple[int, ...]
        if signature.columns:
            shape = (len(signature.columns),)
        else:
            # The model has either one input for each view, or one for all.
            shape = signature.inputs[min(view_index, len(signature.inputs) - 1)].shape[1:]
        if view.mismatch_reason(dataset.input_shape) or view.shape(dataset.input_shape) != shape:
            raise mismatch_error("examples of shape", dataset.input_shape, shape)
    column_names = views[0].select_channels(dataset.features)
    if column_names != signature.features:
        raise mismatch_error("the columns", column_names, signature.features)
    word_columns = [column.name for column in dataset.columns if column.kind == "word" and column.name in column_names]
    expected_word_columns = [column.name for column in signature.columns or () if column.kind == "word"]
    if word_columns != expected_word_columns:
        raise mismatch_error("words in the columns", word_columns, expected_word_columns)
    if dataset.class_names != signature.classes[: len(dataset.class_names)]:
        raise mismatch_error("the classes", dataset.class_names, signature.classes)
    # `dataset.classes` counts the classes or regression targets. It may be too low only if the classes have names.
    outputs = signature.outputs[0].shape[-1]
    if dataset.classes > outputs or (dataset.classes < outputs and not signature.classes):
        raise mismatch_error("a number of classes or targets of", dataset.classes, outputs)
