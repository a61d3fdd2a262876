"""Serves a range of a model's blocks, the consecutive parts into which its ONNX graph was cut.

In split inference each node runs some of the blocks and forwards the activations. With early exit, a row (one example)
finishes at a side classifier that is confident enough, and the other rows stay pending.

`load_blocks`, `time_blocks` and `advance` are ops: computations that a serving task requests by name, as declared in
`fog_learning.serving.inference.op_table`. An op gets the task's message as `inputs["argument"]`, and returns outputs
and metrics. The output `result` is its reply to the task. The ops work with any runtime.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import numpy as np
from msgspec.structs import replace

from fog_common.files.store import load_file
from fog_common.wire.data.inputs import Scale
from fog_common.wire.serving.deployment import Export, Release, StoredFile
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.serving.inference.arrays import values_problem
from fog_learning.serving.inference.op_table import AdvanceResult
from fog_learning.serving.inference.segments import (
    BlockGraphs,
    Rows,
    SegmentOutput,
    SegmentSession,
    concatenate_outputs,
    pack_rows,
    to_uint8_if_lossless,
    unpack_rows,
)
from fog_learning.serving.inference.session import ModelSession, Runnable, Terminable, scale_feed
from fog_learning.serving.inference.split_messages import ROW_FAILED, ROW_NOT_FINITE, ROW_PENDING, RowOutcomes
from fog_learning.serving.providers.choice import GraphSource
from fog_learning.serving.runtime.backend import SessionBackend
from fog_learning.serving.runtime.model_ops import describe_load_error, load

GRAPH_FIELD: Final = 7
"""The protobuf field number of the graph in ONNX's ModelProto."""
INPUTS_FIELD, OUTPUTS_FIELD = 11, 12
"""Fields of GraphProto."""
WIRE_VARINT, WIRE_LENGTH_DELIMITED = 0, 2
"""Protobuf's wire types."""


def fuse_blocks(files: Sequence[bytes]) -> bytes:
    """Merge the ONNX files of consecutive blocks into one, by editing their protobuf bytes.

    The files must be in order and cut from one model, so that their tensor names agree. Raises ValueError or IndexError
    for other content.
    """
    fields: dict[bytes, None] = {}  # a weight that two blocks share is kept once
    for index, file in enumerate(files):
        # The merged graph has the inputs of the first block and the outputs of the last.
        dropped_fields = []
        if index > 0:
            dropped_fields.append(INPUTS_FIELD)
        if index < len(files) - 1:
            dropped_fields.append(OUTPUTS_FIELD)
        (graph,) = (value for field_number, value, _ in _protobuf_fields(file) if field_number == GRAPH_FIELD)
        fields |= {
            raw_field: None
            for field_number, _, raw_field in _protobuf_fields(graph)
            if field_number not in dropped_fields
        }
    graph = b"".join(fields)
    other_fields = [raw_field for number, _, raw_field in _protobuf_fields(files[0]) if number != GRAPH_FIELD]
    graph_key = _encode_varint(GRAPH_FIELD << 3 | WIRE_LENGTH_DELIMITED)
    return b"".join([*other_fields, graph_key, _encode_varint(len(graph)), graph])


def _protobuf_fields(message: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield the number, the payload and the raw bytes of each field in a protobuf message."""
    end = 0
    while end < len(message):
        start = end
        key, offset = _read_varint(message, start)
        field_number, wire_type = key >> 3, key & 7
        if wire_type not in (WIRE_VARINT, WIRE_LENGTH_DELIMITED):
            raise ValueError(f"field {field_number} has the wire type {wire_type}")
        value, offset = _read_varint(message, offset)
        end = offset + (value if wire_type == WIRE_LENGTH_DELIMITED else 0)
        yield field_number, message[offset:end], message[start:end]


def _read_varint(message: bytes, offset: int) -> tuple[int, int]:
    """Return the varint at `offset`, and the offset that follows it."""
    end = offset
    while message[end] & 0x80:
        end += 1
    return sum((byte & 0x7F) << 7 * position for position, byte in enumerate(message[offset : end + 1])), end + 1


def _encode_varint(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + _encode_varint(value >> 7)


def load_blocks(backend: SessionBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Load and self-test the blocks from `params["first"]` up to, but not including, `params["end"]`.

    The argument is a Release, the version of the model that this node must run. An Export describes one ONNX file,
    which is stored as `export.whole`. The result is an error message, or an empty string on success. Sessions share
    the graphs of large blocks that they have in common. A model without cut points is loaded as by the op `load`.
    """
    release: Release = inputs["argument"]
    blocks = range(int(params["first"]), int(params["end"]))
    if not release.export.borders:
        return _load_whole(backend, task, inputs, params) if blocks else ({"session": object(), "result": ""}, {})
    error_prefix = ""
    store = inputs["files"]
    max_batch = int(params["max_batch"])

    def new_graph(content: bytes, export: Export, read: Callable[[], bytes]) -> Runnable:
        """Open a graph on the CPU. It may later move to an accelerator (a provider), which gets the file from `read`.

        The first block may take the node's normalisation parameters (`scale_feed`) as extra inputs.
        """
        is_first_block = export.signature.inputs[0] == release.export.signature.inputs[0]
        return backend.providers.accelerate(
            backend.open(content, export, 0),
            GraphSource(read, export, max_batch, scale_feed(release) if is_first_block else {}),
        )

    def open_graph(export: Export) -> Runnable:
        nonlocal error_prefix
        error_prefix = ""
        read = partial(load_file, store, export.whole)
        content = read()
        error_prefix = "a block does not load: "
        graph = backend.graphs.get((export.whole, export.signature))
        graph = graph or backend.graphs.setdefault((export.whole, export.signature), new_graph(content, export, read))
        return backend.providers.register_version(graph, release.version)

    def open_fused(export: Export, files: Sequence[StoredFile]) -> Runnable | None:
        def read() -> bytes:
            return fuse_blocks([load_file(store, file) for file in files])

        with suppress(Exception):  # the blocks then open one by one, which tells what is wrong
            return backend.providers.register_version(new_graph(read(), export, read), release.version)
        return None

    try:
        graphs = BlockGraphs(release, blocks, open_graph, open_fused)
        error_prefix = "the self-test failed: "
        session = SegmentSession(graphs, release, blocks, max_batch)
    except Exception as error:
        return {"result": error_prefix + describe_load_error(error)}, {}
    return {"session": session, "result": ""}, {}


def _load_whole(backend: SessionBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    release: Release = inputs["argument"]
    if release.export.signature.own_scale and release.scale is None:  # a helper gets the scale with each request
        release = replace(release, scale=Scale((0.0,), (1.0,)))
    return load(backend, task, {**inputs, "argument": release}, params)


def time_blocks(backend: SessionBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Run one example row through the blocks as many times as the argument says.

    Nothing is measured here. The task reads the op's duration, which is slowed down or simulated like that of any op.
    """
    session: ModelSession = inputs["session"]
    run: Callable[[], object]
    if isinstance(session, SegmentSession):
        run = partial(session.advance, session.example_rows(1))
    else:
        run = partial(session.seconds, session.example_feed(1))
    for _ in range(inputs["argument"]):
        run()
    return {"result": None}, {}


def advance(backend: SessionBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Run groups of rows through the session's blocks, and return an AdvanceResult for each group.

    A group is a list of parts, and a part holds the rows of one request or of one batch that another node forwarded.
    All rows run as one batch. If that fails, each part runs alone. In `params`, `batch` is the batch's number,
    `activations` names their codec, and `look` asks whether the inputs can be sent as uint8 without loss.
    """
    session: SegmentSession = inputs["session"]
    codec = str(params["activations"])
    groups = [[unpack_rows(rows, session.input_spec, codec) for rows in group] for group in inputs["argument"]]
    parts = [rows for group in groups for rows in group]
    output = _advance_batch(session, parts, session.begin_batch(int(params["batch"])))
    # A node without blocks forwards the model's inputs, which are sent without loss (None).
    output_codec = codec if session.blocks.stop else None
    inputs_fit_uint8 = to_uint8_if_lossless(parts[0]) is not None if params.get("look") else None
    results = []
    first_row = 0
    finished_count = 0
    for group in groups:
        statuses = output.statuses[first_row : first_row + sum(map(len, group))].tobytes()
        pending_count = statuses.count(ROW_PENDING)
        first_pending = first_row - finished_count
        first_finished = finished_count
        finished_count += len(statuses) - pending_count
        scores = output.scores[first_finished:finished_count]
        results.append(
            AdvanceResult(
                RowOutcomes(statuses, scores.tobytes()),
                pack_rows(output.pending_rows[first_pending : first_pending + pending_count], output_codec),
                inputs_fit_uint8,
            )
        )
        first_row += len(statuses)
    return {"result": results}, {}


def _advance_batch(session: SegmentSession, parts: Sequence[Rows], options: Terminable) -> SegmentOutput:
    """Run the parts as one batch, or else one by one. The rows of a part that fails get an error status.

    Another thread can interrupt the run through `options`.
    """
    rows = parts[0] if len(parts) == 1 else np.concatenate(parts)
    status = ROW_FAILED
    if session.blocks.start == 0 and values_problem(session.signature, session.signature.inputs[0].name, rows):
        status = ROW_NOT_FINITE
    else:
        with suppress(Exception):  # a runtime's message may quote an input
            return session.advance(rows, options)
    if len(parts) > 1:
        return concatenate_outputs([_advance_batch(session, [part], options) for part in parts])
    return SegmentOutput(
        np.full(len(rows), status, np.uint8), session.graphs.zero_scores(len(rows)), session.graphs.empty_rows()
    )
