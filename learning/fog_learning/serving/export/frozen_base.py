"""Puts the frozen base in front of the head of a detector or a model from sums, for serving. Does not import torch.

The export is an ordinary ONNX file. It also names its two `parts`, from which a node that has the base builds that file
without downloading the base again.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.files.store import FileStore, load_file, stored_file
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.serving.deployment import ExportParts
from fog_common.wire.tensors import Buffer
from fog_learning.job.pretrained import Pretrained
from fog_learning.models.pretrained.base_file import find_base, parse_description
from fog_learning.models.pretrained.frozen_graph import complete_graph, matching_graph
from fog_learning.serving.export.files import ExportFiles, check_onnx_file
from fog_learning.serving.export.graph import model_bytes
from fog_learning.serving.export.result import build_result_model


def export_with_base(
    content: bytes, card: ModelCard, section: Pretrained, files: Mapping[str, str], store: FileStore | None
) -> ExportFiles:
    """Export a result whose base `section` names. The base is looked for in `store`, and then as `find_base` does.

    Raises:
        ConfigError: The base is missing or does not suit the result, or the model cannot be served.
    """
    base, head, flops = build_parts(content, card, section, files, store)
    checked = check_onnx_file(complete_graph(base, head))
    parts = ExportParts(section.pinned.file, stored_file(head))
    export = replace(checked.export, flops=flops, parts=parts)
    return ExportFiles(export, {**checked.contents, parts.base.digest: base, parts.head.digest: head})


def build_parts(
    content: Buffer, card: ModelCard, section: Pretrained, files: Mapping[str, str], store: FileStore | None
) -> tuple[bytes, bytes, float]:
    """Return the base's file, the head that completes its graph, and the FLOPs of both."""
    base = _read_base(section, files, store)
    description = parse_description(base, section.source)
    graph = matching_graph(description, section)
    model = build_result_model(content, card)
    if description.tokenizer:
        model.proto.metadata_props.add(key="tokenizer", value=description.tokenizer)
    del model.proto.opset_import[0]  # the base imports the standard operators
    return base, model_bytes(model.proto), float(graph.flops + model.flops)


def _read_base(section: Pretrained, files: Mapping[str, str], store: FileStore | None) -> bytes:
    if store is not None and store.size(section.pinned.file.digest) is not None:
        return load_file(store, section.pinned.file)
    try:
        return find_base(section, files).read_bytes()
    except ConfigError:
        if store is None:
            raise
        raise ConfigError(
            f"the registry lacks the pretrained base {section.source} of this model; submit the model's job to this "
            "fleet, or export the model to ONNX where it was trained and push that file"
        ) from None
