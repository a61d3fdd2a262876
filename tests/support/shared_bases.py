"""Loads the export of a model with a frozen base as a serving node does."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from fog_common.files.folder import FolderFileStore
from fog_common.wire.serving.deployment import Export, Release
from fog_learning.models.onnx_runtime import runtime_session
from fog_learning.serving.export.files import ExportFiles
from fog_learning.serving.inference.session import Feed, ModelSession
from fog_learning.serving.runtime.onnx_backend import OnnxBackend
from fog_learning.serving.runtime.shared_base import HeadGraph
from fog_learning.validation.job_reader import job_from
from support.serving import serving_job


def stored(folder: Path, *exports: ExportFiles) -> FolderFileStore:
    store = FolderFileStore(folder)
    for files in exports:
        for file in files.export.node_files:
            store.put(files.contents[file.digest])
    return store


def loaded(store: FolderFileStore, export: Export) -> Any:
    """Return the session, or why there is none."""
    backend = OnnxBackend(job_from(serving_job()), {}, 1)
    inputs = {"argument": Release(1, export), "files": store}
    outputs, _ = backend.run("load", "entry", inputs, {"max_batch": 32, "run_bytes": 1 << 28})
    return outputs.get("session") or outputs["result"]


def assert_head_answers_as_whole_file(session: ModelSession, files: ExportFiles, feed: Feed) -> None:
    assert isinstance(session.graph, HeadGraph)
    whole = runtime_session(files.full_model_bytes)
    for actual, expected in zip(session.run(feed), whole.run(None, feed), strict=True):
        np.testing.assert_allclose(actual, expected, rtol=1e-4, atol=1e-4)
