"""The float32 export of a version's source file: the result of a job, or an ONNX file that somebody pushed."""

from __future__ import annotations

from msgspec.structs import replace
from onnx import ModelProto

from fog_common.errors import ConfigError
from fog_common.files.store import FileStore, load_file
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.serving import Export
from fog_common.wire.tensors import Buffer
from fog_learning.export.files import ExportFiles, checked_file, model_files
from fog_learning.export.graph import GraphWriter
from fog_learning.export.result import result_model
from fog_learning.export.screening import screen
from fog_learning.models.spec import ModelSpec


def is_result(content: bytes) -> bool:
    """Whether the bytes begin as safetensors do: with the length of the header, and its first character."""
    return content[4:9] == b"\0\0\0\0{"


def export_source(content: bytes, card: ModelCard | None = None) -> ExportFiles:
    """Export a result, or check an ONNX file, which stays as it is. card: replaces that of the result.

    The model runs in this process, without limits: `python -m fog_learning.export` is for files of others.
    ConfigError: the file cannot be served. Refused: it has a user's own module, which a node has to export.
    """
    if card is not None or is_result(content):
        return model_files(result_model(content, card))
    files = checked_file(content)
    if files.export.signature.own_scale:
        raise ConfigError("the model takes a node's scale as inputs; push the job's result, or a file that was pulled for one node")
    return files


def check_claimed(claimed: Export, store: FileStore, source: bytes, card: ModelCard | None = None) -> Export:
    """An export that a node has made of a result, with the signature and the memory that a trial shows here.

    Its weights and `lost` remain the node's word. ConfigError: a file may not be served, or takes or gives other tensors than the result's
    model. BadFile: the store lacks one.
    """
    content = load_file(store, claimed.whole)
    tried = checked_file(content).export
    made, expected = ModelProto.FromString(content), result_model(source, card, _ends_only).proto
    if (made.graph.input, made.graph.output, made.metadata_props) != (expected.graph.input, expected.graph.output, expected.metadata_props):
        raise ConfigError("the exported file has other inputs, outputs or classes than the version's model")
    for block in claimed.blocks.values():
        screen(load_file(store, block))
    return replace(claimed, signature=tried.signature, memory_bytes=tried.memory_bytes)


def _ends_only(writer: GraphWriter, value: str, spec: ModelSpec, content: Buffer) -> tuple[str, int]:
    return writer.border("all", value, (spec.classes,)), 0
