"""The float32 export of a version's source file: the result of a job, or an ONNX file that somebody pushed."""

from __future__ import annotations

from typing import Final

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace
from onnx import ModelProto

from fog_common.errors import ConfigError
from fog_common.files.store import FileStore, load_file
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.models import files_of
from fog_common.wire.serving.deployment import ExitHead, Export
from fog_common.wire.tensors import Buffer
from fog_common.wire.text import printable
from fog_learning.core.model_card import read_card
from fog_learning.models.spec import ModelSpec
from fog_learning.serving.exits.choice import table_problem
from fog_learning.serving.export.cut_points import Chain
from fog_learning.serving.export.files import ExportFiles, checked_file, model_files
from fog_learning.serving.export.graph import BlockModel, GraphWriter
from fog_learning.serving.export.learner_file import described_files
from fog_learning.serving.export.plan import loss_refusal
from fog_learning.serving.export.pushed import pushed_files
from fog_learning.serving.export.result import SUBJECT, result_model
from fog_learning.serving.export.screening import screen
from fog_learning.serving.export.trial_run import ROWS, TrialSession, drawn_inputs

MAX_NOTES: Final = 10
"""That are taken from a node's export."""


def is_result(content: bytes) -> bool:
    """Whether the bytes begin as safetensors do: with the length of the header, and its first character."""
    return content[4:9] == b"\0\0\0\0{"


def export_source(content: bytes, card: ModelCard | None = None) -> ExportFiles:
    """Export a result, or check an ONNX file. card: replaces that of the result.

    The model runs in this process, without limits: `python -m fog_learning.serving.export` is for files of others.
    ConfigError: the file cannot be served. Refused: it has a user's own module, which a node has to export.
    """
    if card is not None or is_result(content):
        return model_files(result_model(content, card))
    files = pushed_files(content)
    if files.export.signature.own_scale:
        raise ConfigError("the model takes a node's scale as inputs; push the job's result, or a file that was pulled for one node")
    return files


def check_claimed(claimed: Export, store: FileStore, source: bytes, card: ModelCard | None = None) -> Export:
    """An export that a node has made of a result, with the signature, the borders and the memory that a trial shows here.

    Its weights, `lost`, the counts of its table and the FLOPs of a user's own module remain the node's word. A model with side heads is
    written here in float32, and only the table is taken.
    ConfigError: a file may not be served, or takes or gives other tensors than the result's model;
    the blocks are not those of the whole; it loses too much. BadFile: the store lacks one.
    """
    card, _ = read_card(SUBJECT, source, card)
    if card.learner is not UNSET:
        return _checked_learner(claimed, store)
    model = result_model(source, card, _ends_only, lambda writer, values, spec, *_: _ends_only(writer, values[0], spec, source))
    if claimed.precision == "float32" and model.heads:
        return _with_table(model_files(model).export, claimed)
    content = load_file(store, claimed.whole)
    tried = checked_file(content).export
    made, expected = ModelProto.FromString(content), model.proto
    noted = [each for each in made.metadata_props if each.key != "tokenizer" or not tried.signature.text]  # only the node has the base
    wanted = [each for each in expected.metadata_props if each.key != "image" or tried.signature.image]  # an older node writes none
    if (made.graph.input, made.graph.output, noted) != (expected.graph.input, expected.graph.output, wanted):
        raise ConfigError("the exported file has other inputs, outputs or classes than the version's model")
    if why := loss_refusal(claimed.precision, claimed.lost, claimed.held_out_rows, "the node"):
        raise ConfigError(why)
    chain = Chain(tried.signature)
    if claimed.blocks and not _chain_holds(TrialSession(content), claimed, store, chain):
        raise ConfigError("the chain of the exported blocks does not give the answers of the whole model")
    borders = chain.borders(model.block_flops or {name: border.flops for name, border in claimed.borders.items()})
    checked = replace(claimed, signature=tried.signature, memory_bytes=tried.memory_bytes, memory=tried.memory, borders=borders)
    return _with_table(replace(checked, exits=_checked_heads(checked, model, store)), claimed)


def _checked_learner(claimed: Export, store: FileStore) -> Export:
    """Only the Learner knows what its module takes and gives, so the file is checked like a pushed one."""
    tried = described_files(load_file(store, claimed.whole)).export
    if claimed.precision == "int8" or claimed.blocks or claimed.exits or tried.signature.own_scale:
        raise ConfigError("the export of a Learner is one file in float32 or float16, without inputs named shift and divide")
    if tried.whole != claimed.whole:
        raise ConfigError("the coordinator would have to change the node's file to serve it; give both the same version of foglearn")
    notes = tuple(printable(note, 500) for note in (claimed.notes or ())[:MAX_NOTES])
    return replace(tried, precision=claimed.precision, flops=claimed.flops, notes=notes or UNSET)


def _checked_heads(claimed: Export, model: BlockModel, store: FileStore) -> dict[str, ExitHead]:
    """The side heads of an export whose borders are checked, in the order of its blocks."""
    inner = [name for name in list(claimed.borders)[:-1] if name in model.heads and name in claimed.exits]
    if len(inner) < len(claimed.exits):
        raise ConfigError("the export has a side head where the version's model has none")
    for name in inner:
        head = checked_file(load_file(store, claimed.exits[name].file)).export.signature
        gives = [(each.datatype, each.shape) for each in head.outputs]
        if (
            head.inputs != (claimed.borders[name].tensor,)
            or head.own_scale
            or not head.batches
            or gives != [("FP32", claimed.signature.outputs[0].shape)]
        ):
            raise ConfigError(f"the side head after {name} does not take that block's output, or does not give the model's scores")
    return {name: ExitHead(claimed.exits[name].file, float(model.heads[name].flops)) for name in inner}


def _with_table(export: Export, claimed: Export) -> Export:
    """The export with the table that a node has measured on its files."""
    if set(files_of(export)) != set(files_of(claimed)):
        raise ConfigError("the node's float32 files are not those of the coordinator; give both the same version of foglearn")
    export = replace(export, exit_table=claimed.exit_table)
    if why := table_problem(export):
        raise ConfigError(f"the table of the export's side heads is refused: {why}")
    return export


def _chain_holds(whole: TrialSession, claimed: Export, store: FileStore, chain: Chain) -> bool:
    """Whether all blocks lead to the output of the whole model. Rounding may differ, as the node has chosen the borders on another processor."""
    values, output = drawn_inputs(whole, ROWS, 0), whole.outputs[0].name
    expected = whole.run(values)[0]
    unread: set[str] = set()
    for block_name, file in claimed.blocks.items():
        screen(content := load_file(store, file))
        block = TrialSession(content)
        if len(block.outputs) != 1 or (name := block.outputs[0].name) in values:
            return False
        try:
            values[name] = block.run(values)[0]
        except ConfigError:
            return False
        unread = unread.difference(block.dtypes) | {name}
        chain.add(block_name, block)
    if unread != {output} or values[output].shape != expected.shape:
        return False
    return np.allclose(values[output], expected, rtol=1e-4, atol=1e-4, equal_nan=True)


def _ends_only(writer: GraphWriter, value: str, spec: ModelSpec, content: Buffer) -> tuple[str, int]:
    return writer.border("all", value, (spec.classes,)), 0
