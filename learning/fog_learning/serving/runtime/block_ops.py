"""The functions of the ops on blocks (fog_learning.serving.inference.op_table), for any runtime."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import numpy as np

from fog_common.files.store import load_file
from fog_common.wire.serving.deployment import Export, Release, StoredFile
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.serving.inference.arrays import values_problem
from fog_learning.serving.inference.op_table import Advance
from fog_learning.serving.inference.segments import Advanced, BlockGraphs, Rows, SegmentSession, as_bytes, joined, packed, unpacked
from fog_learning.serving.inference.session import Runnable, Terminable, scale_feed
from fog_learning.serving.inference.split_messages import FAILED, NOT_FINITE, OPEN, RowEnds
from fog_learning.serving.providers.choice import Source
from fog_learning.serving.runtime.backend import SessionBackend
from fog_learning.serving.runtime.model_ops import load_failure

GRAPH: Final = 7
"""Field of ModelProto."""
INPUTS, OUTPUTS = 11, 12
"""Fields of GraphProto."""
VARINT, SIZED = 0, 2
"""Protobuf's wire types."""


def joined_blocks(files: Sequence[bytes]) -> bytes:
    """files: in order, cut from one model, so that their names agree. ValueError or IndexError for other content."""
    fields: dict[bytes, None] = {}  # a weight that two blocks share stands once
    for index, file in enumerate(files):
        inner = (INPUTS,) * (index > 0) + (OUTPUTS,) * (index < len(files) - 1)
        (graph,) = (value for number, value, _ in _fields(file) if number == GRAPH)
        fields |= {whole: None for number, _, whole in _fields(graph) if number not in inner}
    graph, others = b"".join(fields), [whole for number, _, whole in _fields(files[0]) if number != GRAPH]
    return b"".join([*others, _varint(GRAPH << 3 | SIZED), _varint(len(graph)), graph])


def _fields(message: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """(number, content, whole field) of each."""
    end = 0
    while (start := end) < len(message):
        key, at = _read_varint(message, start)
        if key & 7 not in (VARINT, SIZED):
            raise ValueError(f"field {key >> 3} has the wire type {key & 7}")
        value, at = _read_varint(message, at)
        end = at + (value if key & 7 == SIZED else 0)
        yield key >> 3, message[at:end], message[start:end]


def _read_varint(message: bytes, at: int) -> tuple[int, int]:
    """(value, offset behind it)"""
    end = at
    while message[end] & 0x80:
        end += 1
    return sum((byte & 0x7F) << 7 * place for place, byte in enumerate(message[at : end + 1])), end + 1


def _varint(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + _varint(value >> 7)


def load_blocks(backend: SessionBackend, task: str, inputs: Mapping[str, Any], numbers: Arguments) -> OpResult:
    """As `load`, for the blocks from `first` to before `end`. Sessions share the graphs of large blocks that they have in common."""
    release: Release = inputs["argument"]
    blocks, failure = range(int(numbers["first"]), int(numbers["end"])), ""
    store, max_batch = inputs["files"], int(numbers["max_batch"])

    def new(content: bytes, export: Export, read: Callable[[], bytes]) -> Runnable:
        first = export.signature.inputs[0] == release.export.signature.inputs[0]
        return backend.providers.offer(backend.open(content, export, 0), Source(read, export, max_batch, scale_feed(release) if first else {}))

    def opened(export: Export) -> Runnable:
        nonlocal failure
        failure = ""
        content = (read := partial(load_file, store, export.whole))()
        failure = "a block does not load: "
        graph = backend.graphs.get((export.whole, export.signature))
        graph = graph or backend.graphs.setdefault((export.whole, export.signature), new(content, export, read))
        return backend.providers.used_by(graph, release.version)

    def as_one(export: Export, files: Sequence[StoredFile]) -> Runnable | None:
        def read() -> bytes:
            return joined_blocks([load_file(store, file) for file in files])

        with suppress(Exception):  # the blocks then open one by one, which tells what is wrong
            return backend.providers.used_by(new(read(), export, read), release.version)
        return None

    try:
        graphs = BlockGraphs(release, blocks, opened, as_one)
        failure = "the self-test failed: "
        session = SegmentSession(graphs, release, blocks, max_batch)
    except Exception as error:
        return {"result": failure + load_failure(error)}, {}
    return {"session": session, "result": ""}, {}


def time_blocks(backend: SessionBackend, task: str, inputs: Mapping[str, Any], numbers: Arguments) -> OpResult:
    """Compute one row so many times. The task reads the op's duration, which is slowed or simulated as that of any op."""
    session: SegmentSession = inputs["session"]
    row = session.example(1)
    for _ in range(inputs["argument"]):
        session.advance(row)
    return {"result": None}, {}


def advance(backend: SessionBackend, task: str, inputs: Mapping[str, Any], numbers: Arguments) -> OpResult:
    """Compute all rows as one batch; if that fails, each request or flight alone. numbers: batch, its number; activations; look, 1 or 0."""
    session: SegmentSession = inputs["session"]
    codec = str(numbers["activations"])
    groups = [[unpacked(rows, session.takes, codec) for rows in group] for group in inputs["argument"]]
    parts = [rows for group in groups for rows in group]
    advanced = _together(session, parts, session.begin(int(numbers["batch"])))
    activations = codec if session.blocks.stop else None
    byte_inputs = as_bytes(parts[0]) is not None if numbers.get("look") else None
    results, row, ended = [], 0, 0
    for group in groups:
        ends = advanced.ends[row : row + sum(map(len, group))].tobytes()
        still, first_open = ends.count(OPEN), row - ended
        scores = advanced.scores[ended : (ended := ended + len(ends) - still)]
        results.append(Advance(RowEnds(ends, scores.tobytes()), packed(advanced.open[first_open : first_open + still], activations), byte_inputs))
        row += len(ends)
    return {"result": results}, {}


def _together(session: SegmentSession, parts: Sequence[Rows], options: Terminable) -> Advanced:
    rows, end = parts[0] if len(parts) == 1 else np.concatenate(parts), FAILED
    if session.blocks.start == 0 and values_problem(session.signature, session.signature.inputs[0].name, rows):
        end = NOT_FINITE
    else:
        with suppress(Exception):  # a runtime's message may quote an input
            return session.advance(rows, options)
    if len(parts) > 1:
        return joined([_together(session, [part], options) for part in parts])
    return Advanced(np.full(len(rows), end, np.uint8), session.graphs.no_scores(len(rows)), session.graphs.no_rows())
