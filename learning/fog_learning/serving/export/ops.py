"""The ops of a job that exports a model. Their values are bytes. Only a user's own module imports torch."""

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
from fog_learning.core.evaluation_sums import EXAMPLES
from fog_learning.core.method import EXPORTS
from fog_learning.core.op import Arguments
from fog_learning.job.pretrained import pretrained_of
from fog_learning.models import needs_node
from fog_learning.serving.exits.choice import LEAST_ROWS
from fog_learning.serving.exits.table import exit_table
from fog_learning.serving.export.backend import ExportBackend
from fog_learning.serving.export.blocks import exactly_cut
from fog_learning.serving.export.evaluation import exit_scores, lost, metrics, outputs_of
from fog_learning.serving.export.files import ExportFiles, model_files
from fog_learning.serving.export.graph import BlockModel
from fog_learning.serving.export.learner import learner_files
from fog_learning.serving.export.plan import EXIT_ROWS, LEAST_CALIBRATION_ROWS
from fog_learning.serving.export.precision import with_float16, with_int8
from fog_learning.serving.export.result import result_model
from fog_learning.serving.export.sample_inputs import exit_rows, model_rows
from fog_learning.serving.export.trial_run import TrialSession, tried_signature


def convert_model(backend: ExportBackend, task: str, inputs: Mapping[str, Any], numbers: Arguments) -> OpResult:
    """The version in the job's precision. numbers: `node`. Gives `converted`, and the metrics lost on so many `examples`, if rows here can tell.

    With side heads it gives EXIT_ROWS, too.
    """
    card, precision, job = backend.card, backend.precision, backend.job
    source = load_file(inputs["files"], backend.source)
    if card.learner is not msgspec.UNSET:
        return {"converted": msgspec.msgpack.encode(learner_files(backend, source))}, {}
    if card.loss == "reconstruction" and precision != "float32":
        raise ConfigError(f"the threshold of an autoencoder holds for its exact weights, and {precision} would change its scores; use float32")
    model = _float32(backend, source)
    session = held = None
    if precision != "float32" and not (why := _unrated(backend)):
        session = TrialSession(model.proto.SerializeToString())
        calibration, held = model_rows(backend.dataset, job, backend.plan, card, tried_signature(session), str(numbers["node"]))
        outputs_of(session, calibration)  # an error of the quantiser would quote the row on which the model fails
        model = with_int8(model, calibration.batches(session)) if precision == "int8" else with_float16(model)
    elif precision == "int8":
        raise ConfigError(f"int8 needs rows to calibrate and evaluate it, but {why}; use float16")
    elif precision == "float16":
        model = with_float16(model)
    as_written = (
        bool(card.sources) or len(model.borders) < 2 or (precision == "float32" and bool(model.heads))
    )  # the coordinator compares the latter with its own files
    files = model_files(model if as_written else exactly_cut(model), precision)
    figures = {}
    if session is not None and held is not None:
        figures = lost(metrics(session, held), metrics(TrialSession(files.whole), held)) | {EXAMPLES: float(len(backend.dataset.test_y))}
    if files.export.exits:
        table = _exit_table(backend, files, str(numbers["node"]))
        files, figures[EXIT_ROWS] = replace(files, export=replace(files.export, exit_table=table)), float(table.rows if table else 0)
    return {"converted": msgspec.msgpack.encode(files)}, figures


def hand_in_files(backend: ExportBackend, task: str, inputs: Mapping[str, Any], numbers: Arguments) -> OpResult:
    """The refs of the job's result. numbers: those of `convert_model`; they have passed the machine, so the node's policy has had its say."""
    files = msgspec.msgpack.decode(inputs["converted"], type=ExportFiles)
    figures = {name: float(value) for name, value in numbers.items() if name not in (EXAMPLES, EXIT_ROWS)}
    table = files.export.exit_table if numbers.get(EXIT_ROWS) else None
    export = replace(files.export, lost=figures, held_out_rows=int(numbers.get(EXAMPLES, 0)), exit_table=table)
    return {EXPORTS: msgspec.json.encode([export]), **{f"file-{at}": content for at, content in enumerate(files.contents.values())}}, {}


def _float32(backend: ExportBackend, source: bytes) -> BlockModel:
    if not needs_node(backend.card.model):
        return result_model(source, backend.card)
    from fog_learning.serving.export.module import write_module, write_pretrained, write_sources

    card, allowed = backend.card, backend.allow_models
    if (section := pretrained_of(card.model)) is not None:
        return result_model(source, card, partial(write_pretrained, section, backend.weight_files))
    return result_model(source, card, partial(write_module, card, allowed, backend.weight_files), partial(write_sources, card, allowed))


def _exit_table(backend: ExportBackend, files: ExportFiles, node: str) -> ExitTable | None:
    """None if it would tell too much of each of a few rows."""
    held, data = backend.held_out, backend.job.data
    if held is None or min(len(held.train_y), backend.plan.exit_rows) < max(LEAST_ROWS, data.min_rows if data.local else 0):
        return None
    rows = exit_rows(held, backend.job, backend.plan, backend.card, files.export.signature, node)
    heads, whole = exit_scores(files, rows)
    if not all(np.isfinite(scores).all() for scores in (*heads.values(), whole)):
        raise ConfigError("the model's outputs are not finite on this node's held-out examples")
    return exit_table(heads, whole, rows.labels)


def _unrated(backend: ExportBackend) -> str | None:
    """Why this node's rows may not be used; None if they may."""
    data = backend.job.data
    if backend.card.sources and data.local:
        return "each source of the model has its data on a different node"
    rows = min(len(backend.dataset.train_y), backend.plan.calibration_rows)
    if backend.precision == "int8" and rows < LEAST_CALIBRATION_ROWS:
        return f"the ranges of fewer than {LEAST_CALIBRATION_ROWS} training examples would reveal too much about each"
    if data.local and rows < data.min_rows:
        return f"fewer than {data.min_rows} training examples (data.min_rows) would reveal too much about each"
    return None if len(backend.dataset.test_y) else f"data set {data.name} has no held-out examples here"
