"""Reads a request that is plain JSON with the model's column names, as a sensor publishes it. Does no I/O.

A reading is one object such as `{"temperature": 61.5, "mode": "eco"}`, and a request is one reading or a list of them.
Keys that the model does not take are ignored, and their values are never decoded.
"""

from __future__ import annotations

from codecs import BOM_UTF8
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import Raw

from fog_agent.worker.http.json_tensors import nan_as_null
from fog_agent.worker.request_errors import HttpError
from fog_common.wire.serving.deployment import ServedColumn, Signature, TensorSpec
from fog_learning.data.requests.served_columns import column_inputs, format_names, inputs_are_columns

MAX_OBJECTS: Final = 20_000
"""The limit on the JSON objects in a request. Each reading becomes a dict before it is checked."""
PROTOCOL_KEYS: Final = frozenset(("id", "inputs", "outputs", "parameters"))
_DECODER: Final = msgspec.json.Decoder(dict[str, Raw] | list[dict[str, Raw]])
_CELLS_DECODER: Final = msgspec.json.Decoder(list[bool | int | float | str | None])
_NOT_A_CELL: Final = object()
"""Stands for a list, an object or a number out of range. No kind of column takes it."""


class PlainReadings(NamedTuple):
    inputs: list[tuple[TensorSpec, tuple[ServedColumn, ...]]]
    """Each input of the model, with its columns."""
    names: list[str]
    """The names of all those columns."""
    cells: Sequence[Any]
    """The values of these columns, for one reading after the other."""
    id: str
    is_list: bool


def _reading_inputs(signature: Signature) -> list[tuple[TensorSpec, tuple[ServedColumn, ...]]]:
    """Pair each input with the columns that a reading gives it. Return [] if the model names no columns."""
    if signature.text and signature.text.column:
        return [
            (TensorSpec(signature.inputs[0].name, "BYTES", (-1, 1)), (ServedColumn(signature.text.column, "word"),))
        ]
    if inputs_are_columns(signature):
        return [
            (spec, (ServedColumn(spec.name, "word" if spec.datatype == "BYTES" else "number"),))
            for spec in signature.request_inputs
        ]
    return column_inputs(signature)


def parse_plain_readings(body: bytes, signature: Signature) -> PlainReadings | None:
    """Return the readings in a body, or None if it is not meant as such. The caller must limit its number of keys.

    Raises:
        HttpError: The model needs other columns, or more than single readings. The message quotes no value.
    """
    inputs = _reading_inputs(signature)
    names = [column.name for _, columns in inputs for column in columns]
    content = _decode(body) if names else None
    if content is None or content == []:
        return None
    readings = content if isinstance(content, list) else [content]
    # Some devices publish a key `inputs` too, so that alone does not make it a request of the protocol.
    if "inputs" in readings[0] and all(name in PROTOCOL_KEYS or name not in readings[0] for name in names):
        return None
    if signature.windows:
        raise HttpError(
            "bad_input",
            f"the model takes windows of {signature.windows.length} readings, not single ones; "
            "make the sensor a source of the node, which then cuts the windows: see `fogctl docs sensors`",
        )
    for number, reading in enumerate(readings, 1):
        if missing := [name for name in names if name not in reading]:
            subject = f"reading {number}" if isinstance(content, list) else "the request"
            raise HttpError(
                "bad_input",
                f"{subject} has no column {format_names(missing)}, which the model takes; "
                'send a key for each column, or {"inputs": […]} as in `fogctl docs protocols`',
            )
    cells = _cells([reading[name] for reading in readings for name in names])
    if isinstance(content, list):
        return PlainReadings(inputs, names, cells, id="", is_list=True)
    request_id = _cells([content["id"]])[0] if "id" in content and "id" not in names else None
    return PlainReadings(inputs, names, cells, str(request_id) if type(request_id) in (str, int) else "", is_list=False)


def _decode(body: bytes) -> dict[str, Raw] | list[dict[str, Raw]] | None:
    if body.count(b"{") > MAX_OBJECTS:
        return None
    text = body.removeprefix(BOM_UTF8)
    try:
        readings: dict[str, Raw] | list[dict[str, Raw]] = _DECODER.decode(nan_as_null(text) if b"NaN" in text else text)
    except (msgspec.MsgspecError, RecursionError, UnicodeError):
        return None
    return readings


def _cells(values: Sequence[Raw]) -> Sequence[object]:
    try:
        return _CELLS_DECODER.decode(b"[%b]" % b",".join(values))
    except (msgspec.MsgspecError, UnicodeError):
        return [_cells([value])[0] for value in values] if len(values) > 1 else [_NOT_A_CELL]
