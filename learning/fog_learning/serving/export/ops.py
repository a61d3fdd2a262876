"""The two ops of a job that exports a model to ONNX.

`convert_model` writes and evaluates the files on a node with data, and `hand_in_files` then turns them into the job's
result. Each returns its outputs, which are bytes, and its metrics. Torch is imported only if the model needs it.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.files.store import load_file
from fog_common.wire.serving.deployment import ExitTable
from fog_learning.core.backend import OpResult
from fog_learning.core.evaluation.evaluation_sums import EXAMPLES
from fog_learning.core.method import EXPORTS
from fog_learning.core.op import Arguments
from fog_learning.job.export_job import check_precision
from fog_learning.job.pretrained import frozen_base_of, pretrained_of
from fog_learning.models import needs_torch_to_export
from fog_learning.serving.exits.choice import MIN_TABLE_ROWS
from fog_learning.serving.exits.table import exit_table
from fog_learning.serving.export.backend import ExportBackend
from fog_learning.serving.export.evaluation import compute_outputs, evaluate_metrics, exit_scores, metric_degradation
from fog_learning.serving.export.files import ExportFiles, build_export_files
from fog_learning.serving.export.graph import BlockModel
from fog_learning.serving.export.learner import export_learner
from fog_learning.serving.export.plan import EXIT_ROWS, MIN_CALIBRATION_ROWS
from fog_learning.serving.export.precision import with_float16, with_int8
from fog_learning.serving.export.probe import ProbeSession, infer_signature
from fog_learning.serving.export.result import build_result_model
from fog_learning.serving.export.sample_inputs import calibration_and_test_rows, exit_table_rows
from fog_learning.serving.export.source import export_source


def convert_model(backend: ExportBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Convert the version to the job's precision, and return its files as `converted`.

    `params["node"]` is this node's name. If the node's rows allow an evaluation, the metrics say how much worse the
    converted model is than the float32 one, and on how many `examples`. For a model with side heads they also include
    EXIT_ROWS, the number of rows on which the exit table was measured.
    """
    card = backend.card
    precision = backend.precision
    job = backend.job
    source = load_file(inputs["files"], backend.source)
    if card.learner is not msgspec.UNSET:
        return {"converted": msgspec.msgpack.encode(export_learner(backend, source))}, {}
    check_precision(card, precision)
    if frozen_base_of(card.model) is not None:
        return {"converted": msgspec.msgpack.encode(export_source(source, card, backend.weight_files))}, {}
    if card.loss == "reconstruction" and precision != "float32":
        raise ConfigError(
            "the threshold of an autoencoder holds for its exact weights, "
            f"and {precision} would change its scores; use float32"
        )
    model = _build_float32_model(backend, source)
    session = held_out = None
    reason = None if precision == "float32" else _reason_not_to_evaluate(backend)
    if precision != "float32" and not reason:
        session = ProbeSession(model.proto.SerializeToString())
        calibration, held_out = calibration_and_test_rows(
            backend.dataset, job, backend.plan, card, infer_signature(session), str(params["node"])
        )
        # Run the rows first, because an error of the quantiser would quote the row on which the model fails.
        compute_outputs(session, calibration)
        model = with_int8(model, calibration.batches(session)) if precision == "int8" else with_float16(model)
    elif precision == "int8":
        raise ConfigError(f"int8 needs rows to calibrate and evaluate it, but {reason}; use float16")
    elif precision == "float16":
        model = with_float16(model)
    # The coordinator's check makes the blocks. The node needs them only to measure the side heads.
    files = build_export_files(model, precision, cuts=bool(model.heads))
    reported_metrics = {}
    if session is not None and held_out is not None:
        float32_metrics = evaluate_metrics(session, held_out)
        converted_metrics = evaluate_metrics(ProbeSession(files.full_model_bytes), held_out)
        reported_metrics = metric_degradation(float32_metrics, converted_metrics)
        reported_metrics[EXAMPLES] = float(len(backend.dataset.test_y))
    if files.export.exits:
        table = _measure_exit_table(backend, files, str(params["node"]))
        files = replace(files, export=replace(files.export, exit_table=table))
        reported_metrics[EXIT_ROWS] = float(table.rows if table else 0)
    return {"converted": msgspec.msgpack.encode(files)}, reported_metrics


def hand_in_files(backend: ExportBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Return the export's description and files as the named parts of the job's result.

    `params` are the metrics of `convert_model`. The node's privacy policy has been applied to them on their way from
    that op to this one. The export records the degradation of each metric under `lost`.
    """
    files = msgspec.msgpack.decode(inputs["converted"], type=ExportFiles)
    degradation = {name: float(value) for name, value in params.items() if name not in (EXAMPLES, EXIT_ROWS)}
    table = files.export.exit_table if params.get(EXIT_ROWS) else None
    export = replace(files.export, lost=degradation, held_out_rows=int(params.get(EXAMPLES, 0)), exit_table=table)
    parts = {f"file-{index}": content for index, content in enumerate(files.contents.values())}
    return {EXPORTS: msgspec.json.encode([export])} | parts, {}


def _build_float32_model(backend: ExportBackend, source: bytes) -> BlockModel:
    if not needs_torch_to_export(backend.card.model):
        return build_result_model(source, backend.card)
    from fog_learning.serving.export.module import write_module, write_multi_source_module, write_pretrained

    card = backend.card
    allow_models = backend.allow_models
    if (pretrained := pretrained_of(card.model)) is not None:
        return build_result_model(source, card, partial(write_pretrained, pretrained, backend.weight_files))
    return build_result_model(
        source,
        card,
        partial(write_module, card, allow_models, backend.weight_files),
        partial(write_multi_source_module, card, allow_models),
    )


def _measure_exit_table(backend: ExportBackend, files: ExportFiles, node: str) -> ExitTable | None:
    """Measure the early exits on held-out rows. Return None if there are so few that it would reveal too much."""
    held_out = backend.held_out  # a data set whose `train_y` covers only the rows set aside for tuning the exits
    data = backend.job.data
    min_rows = max(MIN_TABLE_ROWS, data.min_rows if data.local else 0)
    if held_out is None or min(len(held_out.train_y), backend.plan.exit_rows) < min_rows:
        return None
    rows = exit_table_rows(held_out, backend.job, backend.plan, backend.card, files.export.signature, node)
    head_scores, final_scores = exit_scores(files, rows)
    if not all(np.isfinite(scores).all() for scores in (*head_scores.values(), final_scores)):
        raise ConfigError("the model's outputs are not finite on this node's held-out examples")
    return exit_table(head_scores, final_scores, rows.labels)


def _reason_not_to_evaluate(backend: ExportBackend) -> str | None:
    """Return why this node's rows may not be used for evaluation, or None if they may."""
    data = backend.job.data
    # `data.local` means that each node reads its own files. `card.sources` is set if the model takes several inputs
    # that hold different features of the same examples.
    if backend.card.sources and data.local:
        return "each source of the model has its data on a different node"
    if backend.card.inputs and backend.card.inputs.label_shape:
        return "an export cannot be evaluated with a label for each token or pixel"
    rows = min(len(backend.dataset.train_y), backend.plan.calibration_rows)
    # An int8 model stores the ranges of its activations on the calibration rows.
    if backend.precision == "int8" and rows < MIN_CALIBRATION_ROWS:
        return f"the ranges of fewer than {MIN_CALIBRATION_ROWS} training examples would reveal too much about each"
    if data.local and rows < data.min_rows:
        return f"fewer than {data.min_rows} training examples (data.min_rows) would reveal too much about each"
    return None if len(backend.dataset.test_y) else f"data set {data.name} has no held-out examples here"
