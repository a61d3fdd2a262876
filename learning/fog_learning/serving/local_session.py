"""Opens a model on the user's own machine, without the checks and the cutting that a fleet needs before it serves."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from fog_common.cli.extras import require_extra
from fog_common.errors import ConfigError
from fog_common.files.store import stored_file
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.serving.deployment import DEFAULT_MAX_BATCH, Export, Release, Signature
from fog_common.wire.tensors import Buffer
from fog_learning.job.pretrained import frozen_base_of
from fog_learning.serving.inference.input_review import InputReview, training_table
from fog_learning.serving.inference.session import ModelSession, Runnable

THREADS: Final = min(4, os.cpu_count() or 1)
TABLE_CHUNK_ROWS: Final = 512


class LocalSession(ModelSession):
    def __init__(self, graph: Runnable, signature: Signature) -> None:
        release = Release(version=1, export=Export("float32", stored_file(b""), signature, 0))
        super().__init__(graph, release, TABLE_CHUNK_ROWS if signature.features else DEFAULT_MAX_BATCH)
        self.read_metadata(graph)

    def review_words(self, inputs: Inputs) -> None:
        """Warn of unknown words, for a graph that has no metadata with its vocabulary."""
        self.review = InputReview(msgspec.json.encode(training_table(inputs)).decode(), self._release)

    def _self_test(self) -> None:
        """The user's first rows are the test."""


def require_onnx() -> None:
    require_extra("export", "onnx", "onnxruntime", purpose="running this model")


def open_built_in(path: str | Path, content: Buffer, card: ModelCard, weight_files: Mapping[str, str]) -> LocalSession:
    """Open a result that can be exported without torch. Raises ConfigError, also if its base is not found here."""
    require_onnx()
    from fog_learning.serving.export.declarations import BOXES_KEY
    from fog_learning.serving.export.probe import ProbeSession, infer_signature
    from fog_learning.serving.export.result import ERROR_SUBJECT
    from fog_learning.serving.inference.onnx_sessions import CpuGraph

    try:
        probe = ProbeSession(_graph_of(content, card, weight_files), THREADS)
        signature = infer_signature(probe, is_built_in=True)
        if BOXES_KEY in probe.metadata:
            from fog_learning.serving.export.detector_signature import describe_detector

            signature, _ = describe_detector(probe, signature, False)
    except ConfigError as error:
        raise ConfigError(re.sub(f"^{ERROR_SUBJECT}", lambda _: str(path), str(error))) from None
    return LocalSession(CpuGraph(probe.runtime), signature)


def _graph_of(content: Buffer, card: ModelCard, weight_files: Mapping[str, str]) -> bytes:
    from fog_learning.serving.export.graph import serialize
    from fog_learning.serving.export.result import build_result_model

    if (section := frozen_base_of(card.model)) is None:
        return serialize(build_result_model(content, card).proto)
    from fog_learning.models.pretrained.frozen_graph import complete_graph
    from fog_learning.serving.export.frozen_base import build_parts

    base, head, _ = build_parts(content, card, section, weight_files, None)
    return complete_graph(base, head)
