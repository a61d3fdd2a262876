"""Makes the float32 ONNX files for a version in the model registry, and verifies those that nodes have made.

A version's source is a pushed ONNX file or a result. Only a node can export a custom module or a Learner's result.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.files.store import FileStore, load_file
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.serving.deployment import CutPoint, ExitHead, Export
from fog_common.wire.tensors import Buffer
from fog_common.wire.text import printable
from fog_learning.core.model_card import read_card
from fog_learning.job.pretrained import Pretrained, frozen_base_of
from fog_learning.models.spec import ModelSpec
from fog_learning.serving.exits.choice import table_problem
from fog_learning.serving.export.blocks import cut_into_blocks
from fog_learning.serving.export.files import ExportFiles, build_export_files, check_onnx_file, with_blocks
from fog_learning.serving.export.frozen_base import export_with_base
from fog_learning.serving.export.graph import BlockModel, GraphWriter, parse_model
from fog_learning.serving.export.learner_file import check_learner_file
from fog_learning.serving.export.plan import degradation_problem
from fog_learning.serving.export.pushed import check_pushed_file
from fog_learning.serving.export.result import ERROR_SUBJECT, build_result_model
from fog_learning.serving.export.screening import clear_weights

MAX_NOTES: Final = 10
"""The most notes that are taken from a node's export."""


def is_result(content: bytes) -> bool:
    """Whether the bytes begin as safetensors do: with an 8-byte little-endian length below 4 GiB, and a JSON header."""
    return content[4:9] == b"\0\0\0\0{"


def export_source(
    content: bytes,
    card: ModelCard | None = None,
    weight_files: Mapping[str, str] | None = None,
    store: FileStore | None = None,
) -> ExportFiles:
    """Export a result, or check an ONNX file. `card` replaces the result's own model card.

    The pretrained base of a model from sums comes from `store`, from the paths in `weight_files`, or from this machine's
    cache.

    The model runs in this process without resource limits, so use `python -m fog_learning.serving.export` for untrusted
    files.

    Raises:
        ConfigError: The file cannot be served.
        Refused: It has a custom module, which a node has to export.
    """
    if card is not None or is_result(content):
        result_card, _ = read_card(ERROR_SUBJECT, content, card)
        if (base := frozen_base_of(result_card.model)) is not None:
            return with_blocks(export_with_base(content, result_card, base, weight_files or {}, store), {})
        return build_export_files(build_result_model(content, card))
    return with_blocks(check_source_file(content), {})


def check_source_file(content: bytes) -> ExportFiles:
    """Check an ONNX file without cutting it. Raises ConfigError."""
    files = check_pushed_file(content)
    if files.export.signature.own_scale:
        raise ConfigError(
            "the model takes a node's scale as inputs; push the job's result, or a file that was pulled for one node"
        )
    return files


def export_network(content: bytes, card: ModelCard, section: Pretrained, base: Path) -> ExportFiles:
    """Export a fine-tuned pretrained network, which needs torch but runs no user's code. Raises ConfigError."""
    from fog_learning.serving.export.module import write_pretrained

    write = partial(write_pretrained, section, {section.source: str(base)})
    return build_export_files(build_result_model(content, card, write))


def verify_node_export(node_export: Export, store: FileStore, source: bytes, card: ModelCard | None = None) -> Export:
    """Verify a node's export of a result, and return it with the signature, blocks and memory that are made here.

    The files of the blocks are put into the store.

    The node is trusted for the weights, the metric degradation (`lost`), the counts in the exit table and the FLOPs of
    a custom module. A float32 model with side heads is exported again here, and only its exit table is taken from the
    node.

    Raises:
        ConfigError: A file may not be served or has other inputs or outputs than the result's model, or the metrics
            degrade too much.
        BadFile: The store lacks a file.
    """
    if card is None and not is_result(source):
        return _cut_again(node_export, store, source)
    card, _ = read_card(ERROR_SUBJECT, source, card)
    if node_export.parts or frozen_base_of(card.model) is not None:
        raise ConfigError("only the coordinator exports a model from sums that has a pretrained base")
    if card.learner is not UNSET:
        export = _check_learner_export(node_export, store)
        return _with_stored_blocks(export, load_file(store, export.whole), store, {})
    model = build_result_model(
        source,
        card,
        _write_placeholder_body,
        # For a custom module with several data sources, which has one input value for each.
        lambda writer, values, spec, *_: _write_placeholder_body(writer, values[0], spec, source),
    )
    if node_export.precision == "float32" and model.heads:
        files = build_export_files(model)
        for content in files.contents.values():
            store.put(content)
        return _with_exit_table(files.export, node_export)
    model = replace(model, proto=clear_weights(model.proto))
    measured = check_onnx_file(load_file(store, node_export.whole)).export
    actual, expected = clear_weights(parse_model(load_file(store, node_export.whole))), model.proto
    # Only the node has the pretrained model's file, from which the tokenizer comes.
    actual_metadata = [prop for prop in actual.metadata_props if prop.key != "tokenizer" or not measured.signature.text]
    actual_interface = (actual.graph.input, actual.graph.output, actual_metadata)
    expected_interface = (expected.graph.input, expected.graph.output, list(expected.metadata_props))
    if actual_interface != expected_interface:
        raise ConfigError("the exported file has other inputs, outputs or classes than the version's model")
    if reason := degradation_problem(node_export.precision, node_export.lost, node_export.held_out_rows, "the node"):
        raise ConfigError(reason)
    claimed = replace(
        measured,
        precision=node_export.precision,
        flops=node_export.flops,
        lost=node_export.lost,
        held_out_rows=node_export.held_out_rows,
    )
    checked = _with_stored_blocks(claimed, load_file(store, claimed.whole), store, node_export.borders)
    checked = replace(checked, exits=node_export.exits)
    return _with_exit_table(replace(checked, exits=_check_side_heads(checked, model, store)), node_export)


def _cut_again(stored: Export, store: FileStore, content: bytes) -> Export:
    """Give a stored export, whose whole file is `content`, new blocks and a new estimate. All else stays as it is."""
    measured = check_onnx_file(content).export
    export = replace(stored, memory=measured.memory, memory_bytes=measured.memory_bytes, blocks={}, borders={})
    export = _with_stored_blocks(export, content, store, stored.borders)
    if any(name not in export.borders for name in stored.borders if len(stored.borders) > 1):
        raise ConfigError("it would lose some of its blocks")
    return export


def _with_stored_blocks(export: Export, content: bytes, store: FileStore, borders: Mapping[str, CutPoint]) -> Export:
    export, blocks = cut_into_blocks(export, content, {name: each.tensor.name for name, each in borders.items()})
    for block in blocks.values():
        store.put(block)
    return export


def _check_learner_export(node_export: Export, store: FileStore) -> Export:
    """Only the Learner knows what its module takes and gives, so the file is checked like a pushed one."""
    measured = check_learner_file(load_file(store, node_export.whole)).export
    if node_export.precision == "int8" or node_export.blocks or node_export.exits or measured.signature.own_scale:
        raise ConfigError(
            "the export of a Learner is one file in float32 or float16, without inputs named shift and divide"
        )
    if measured.whole != node_export.whole:
        raise ConfigError(
            "the coordinator would have to change the node's file to serve it; give both the same version of foglearn"
        )
    notes = tuple(printable(note, 500) for note in (node_export.notes or ())[:MAX_NOTES])
    return replace(measured, precision=node_export.precision, flops=node_export.flops, notes=notes or UNSET)


def _check_side_heads(node_export: Export, model: BlockModel, store: FileStore) -> dict[str, ExitHead]:
    """Validate the side heads of an export whose cut points are verified, and return them in block order."""
    head_blocks = [name for name in list(node_export.borders)[:-1] if name in model.heads and name in node_export.exits]
    if len(head_blocks) < len(node_export.exits):
        raise ConfigError("the export has a side head where the version's model has none")
    for name in head_blocks:
        head = check_onnx_file(load_file(store, node_export.exits[name].file)).export.signature
        head_outputs = [(spec.datatype, spec.shape) for spec in head.outputs]
        if (
            head.inputs != tuple(each.spec for each in node_export.borders[name].crossing or ())
            or head.own_scale
            or not head.batches  # whether it can process several requests as one batch
            or head_outputs != [("FP32", node_export.signature.outputs[0].shape)]
        ):
            raise ConfigError(
                f"the side head after {name} does not take that block's output, or does not give the model's scores"
            )
    return {name: ExitHead(node_export.exits[name].file, float(model.heads[name].flops)) for name in head_blocks}


def _with_exit_table(export: Export, node_export: Export) -> Export:
    """Return the export with the exit table that a node has measured on the same files."""
    ours, theirs = ({each.whole, *(head.file for head in each.exits.values())} for each in (export, node_export))
    if ours != theirs:
        raise ConfigError(
            "the node's float32 files are not those of the coordinator; give both the same version of foglearn"
        )
    export = replace(export, exit_table=node_export.exit_table)
    if reason := table_problem(export):
        raise ConfigError(f"the table of the export's side heads is refused: {reason}")
    return export


def _write_placeholder_body(writer: GraphWriter, value: str, spec: ModelSpec, content: Buffer) -> tuple[str, int]:
    """Stand in for a custom module, whose code does not run here, so that the graph's inputs and outputs are built.

    It adds a single block named "all", and returns the name of its output and 0 as its FLOPs.
    """
    return writer.add_cut_point("all", value, (spec.classes,)), 0
