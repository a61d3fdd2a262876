"""Parses the body of an inference request in the Open Inference Protocol, including its binary data extension.

A request to a tabular model may also give its columns *by name*, as one input per column, which is how MLServer's
pandas codec sends a table. Such columns are joined into the model's inputs here.

Sources: kserve/open-inference-protocol, specification/protocol/inference_rest.md; triton-inference-server/server,
docs/protocol/extension_binary_data.md.
"""

from __future__ import annotations

import re
import struct
from base64 import b64decode
from codecs import BOM_UTF8
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain
from math import prod
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Raw, Struct

from fog_agent.worker.http.json_tensors import binary_values, from_json, json_values, nan_as_null
from fog_agent.worker.http.plain_readings import PlainReadings, parse_plain_readings
from fog_agent.worker.request_errors import HttpError
from fog_common.wire.data.baselines import MACHINE_INPUT
from fog_common.wire.serving.deployment import Datatype, ServedColumn, Signature, TensorSpec
from fog_common.wire.types import MAX_ITEMS, MAX_SAFE_INTEGER, Dims, NonNegativeInt, ShortStr
from fog_learning.data.requests.served_columns import (
    column_inputs,
    convert_cells,
    is_keyed_by_column,
    missing_columns_problem,
    shape_matches,
    unnamed_values_problem,
)
from fog_learning.serving.inference.checks import (
    FILE_MAGIC_BYTES,
    HOW_TO_DECLARE,
    IMAGE_MAGIC_BYTES,
    ITEM_BYTES,
    window_problem,
)
from fog_learning.serving.inference.flat_answers import STRUCT_CODES
from fog_learning.serving.inference.messages import (
    MAX_TENSOR_BYTES,
    MAX_TEXTS,
    InferTensor,
    InferTensors,
    pack_bytes,
    pack_texts,
    tensor_bytes,
    unpack_bytes,
)

MAX_COLUMN_VALUES: Final = 200_000
"""The limit on values in columns given by name. Each becomes a Python object on the server's thread."""


class RequestColumn(Struct, gc=False):
    """One column of a request that gives its columns by name."""

    shape: tuple[int, ...]
    values: Sequence[object]
    """The column's values, in row-major order."""


def _join_columns(
    spec: TensorSpec, columns: Sequence[ServedColumn], request_columns: Mapping[str, RequestColumn]
) -> InferTensor:
    """Join named columns into one input tensor of the model.

    `request_columns` must contain all of `columns`. Raise ValueError if a shape or a value does not fit. Its message
    never quotes a value.
    """
    sent = [request_columns[column.name] for column in columns]
    shape = _checked_column_shape(spec, columns[0].name, sent[0].shape)
    for column, each in zip(columns, sent, strict=True):
        if each.shape != sent[0].shape and _checked_column_shape(spec, column.name, each.shape) != shape:
            raise ValueError(
                f"column {column.name!r} has shape {list(each.shape)}, "
                f"but {columns[0].name!r} has {list(sent[0].shape)}"
            )
    rows, *cell_shape = shape  # a cell is the part of one column that belongs to one row
    by_column = [convert_cells(each.values, column) for column, each in zip(columns, sent, strict=True)]
    cells: Iterable[Sequence[Any]] = zip(*by_column, strict=True)
    if (size := prod(cell_shape)) > 1:
        cells = (values[start : start + size] for start in range(0, rows * size, size) for values in by_column)
    data = _pack_values(spec, list(chain.from_iterable(cells)))
    return InferTensor(spec.name, spec.datatype, (rows, len(columns), *cell_shape), data)


def _checked_column_shape(spec: TensorSpec, name: str, request_shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return a column's shape, which must match the shape of the model's input without its column axis."""
    expected_shape = (*spec.shape[:1], *spec.shape[2:])
    has_column_axis = len(request_shape) == len(spec.shape) and request_shape[1:2] == (1,)
    shape = request_shape[:1] + request_shape[2:] if has_column_axis else request_shape
    if not shape_matches(shape, expected_shape):
        raise ValueError(
            f"column {name!r} has shape {list(request_shape)}, the model takes {list(expected_shape)}, "
            "where -1 is any length"
        )
    return shape


def _pack_values(spec: TensorSpec, values: Sequence[float | str]) -> bytes:
    if spec.datatype == "BYTES":
        return pack_texts(map(str, values))
    if not spec.datatype.startswith("FP"):
        values = [int(value) if float(value).is_integer() else value for value in values]
    try:
        code = "B" if spec.datatype == "BOOL" else STRUCT_CODES[spec.datatype]
        return struct.pack(f"<{len(values)}{code}", *values)
    except (struct.error, OverflowError):
        raise ValueError(f"a column has a value that {spec.datatype}, which the model takes, cannot hold") from None


JSON_LENGTH_HEADER: Final = "Inference-Header-Content-Length"
MAX_STRINGS: Final = 20_000
"""The limit on keys and strings in a request.

Together with MAX_SHAPE_BYTES, it bounds the objects that decoding creates. The decoder itself checks lengths only after
it has created them.
"""
MAX_SHAPE_BYTES: Final = 2000
BODY_COPIES: Final = 4
"""The copies of a body that exist while it is parsed and checked."""
STRING_COPIES: Final = 10
"""The same for a body with strings, in which one wide character makes all others take four bytes."""
HttpParameters = Annotated[
    dict[ShortStr, bool | int | float | Annotated[str, Meta(max_length=4096)] | None], Meta(max_length=100)
]


class _InputParameters(Struct, gc=False):
    binary_data_size: NonNegativeInt | None = None


class _Input(Struct, gc=False):
    name: ShortStr
    shape: Raw  # decoded later, once its size has been checked
    datatype: ShortStr
    parameters: _InputParameters | None = None
    data: Raw = Raw()


class _OutputParameters(Struct, gc=False):
    binary_data: bool | None = None
    classification: int = 0
    shared_memory_region: ShortStr = ""


class _Output(Struct, gc=False):
    name: ShortStr
    parameters: _OutputParameters | None = None


class _Request(Struct, gc=False):
    inputs: Annotated[list[_Input], Meta(max_length=MAX_ITEMS)]
    id: str | None = None
    parameters: HttpParameters | None = None
    outputs: Annotated[list[_Output], Meta(max_length=MAX_ITEMS)] | None = None


class ParsedRequest(Struct, frozen=True, gc=False):
    """A valid request, with the options that say how to encode its response."""

    inputs: tuple[InferTensor, ...]
    id: str = ""
    parameters: HttpParameters = {}
    outputs: dict[str, bool] = {}
    """For each requested output, whether it is wanted as binary data.

    If this is empty, all outputs are returned, and `binary` decides their encoding.
    """
    binary: bool = False
    deadline_s: float = 0.0
    """The request's deadline in seconds, or 0 to use the default of the serving job."""
    has_named_columns: bool = False
    """Whether the request gave its columns by name, and `inputs` were joined from them."""
    flat: bool = False
    """Whether the answer is wanted in the flat form of events."""
    is_list: bool = False
    """Whether the request is a list of plain readings, whose answer has a list even if there is only one."""


_REQUEST_DECODER: Final = msgspec.json.Decoder(_Request)
_JSON_OBJECT_START: Final = re.compile(rb"(\xef\xbb\xbf)?\s*\{")
_JSON_LIST: Final = re.compile(rb'(\xef\xbb\xbf)?\s*\[\s*["{].*["}]\s*\]\s*', re.DOTALL)
"""Matches a JSON list of several texts, which must not be answered as if it were one text.

A leading bracket is not enough to tell, because a single text, such as a log line, may begin with one too.
"""
_NO_DATA: Final = (Raw(), Raw(b"null"))
_SHAPE_DECODER: Final = msgspec.json.Decoder(Dims)
_DATATYPES: Final[dict[str, Datatype]] = {name: name for name in ITEM_BYTES}


MemoryCheck = Callable[[str, int], None]
"""Takes the name of a request or an answer and the bytes that it needs, and raises HttpError if they are not free."""


def skip_memory_check(subject: str, needed_bytes: int) -> None:
    """The MemoryCheck for messages that are always small, such as those of devices."""


def parse_request(
    body: bytes,
    json_length: bytes | None = None,
    limit_bytes: int = MAX_TENSOR_BYTES,
    signature: Signature | None = None,
    require_memory: MemoryCheck = skip_memory_check,
) -> ParsedRequest:
    """Parse and validate a request body.

    If the model takes images, recordings or text, a body that is not a JSON object is treated as one such input. If it
    names its columns, the body may also be plain readings, which get a flat answer.

    Args:
        json_length: The value of the header JSON_LENGTH_HEADER, if the request has it. Binary data follows the JSON.
        limit_bytes: The limit on the total size of the tensors.
        signature: The model's inputs and outputs. It is needed for media, and for columns given by name.
        require_memory: Is asked before each step that takes much memory.

    Raises:
        HttpError: The request is invalid (400) or too large (413). The message never quotes a tensor's value.
    """
    takes_strings = signature is not None and (
        signature.text or "BYTES" in [spec.datatype for spec in signature.inputs]
    )
    require_memory("the request", len(body) * (STRING_COPIES if takes_strings else BODY_COPIES))
    if (
        json_length is None
        and signature is not None
        and not _JSON_OBJECT_START.match(body)
        and (signature.takes_media or body.startswith(FILE_MAGIC_BYTES))
    ):
        if _JSON_LIST.fullmatch(body):
            raise _bad_input_error(
                "the body is a JSON list; "
                'send {"inputs": [{"name": "input", "datatype": "BYTES", "shape": [N], "data": THAT_LIST}]}'
            )
        return ParsedRequest((media_tensor(body, signature),))
    if json_length is not None and not _is_valid_length(json_length, len(body)):
        raise _bad_input_error(
            f"{JSON_LENGTH_HEADER} must be the length of the JSON with which the body of {len(body)} bytes begins"
        )
    offset = len(body) if json_length is None else int(json_length)
    allows_missing = signature is not None and bool(signature.columns or signature.baselines)
    text = body[:offset]
    if len(text) > 2 * MAX_STRINGS and text.count(b'"') > 2 * MAX_STRINGS:
        raise _bad_input_error(
            f"the request has more than {MAX_STRINGS} keys and strings; "
            "send fewer samples at a time, or strings as binary data"
        )
    try:
        request = _REQUEST_DECODER.decode(text)
    except (msgspec.MsgspecError, RecursionError, UnicodeError):
        if json_length is None and signature is not None and (readings := parse_plain_readings(body, signature)):
            return _plain_request(readings, limit_bytes)
        request = _decode_leniently(text, allows_missing)
    column_names = _named_columns(request, signature)
    if signature is not None and signature.needs_names and not column_names:
        raise _bad_input_error(unnamed_values_problem(signature.features))
    inputs: list[InferTensor] = []
    columns: dict[str, RequestColumn] = {}
    total_bytes = total_cells = 0
    # Each input is either a named column, which is joined with the others below, or a tensor that the model takes as
    # it is. The binary data of the inputs follows the JSON in the same order, and `offset` moves through it.
    for request_input in request.inputs:
        try:
            datatype, shape = _datatype_and_shape(request_input)
            size = prod(shape) * ITEM_BYTES[datatype]
            total_bytes += size
            if total_bytes > limit_bytes:
                raise HttpError(
                    "too_large",
                    f"the shapes of the inputs need more than {limit_bytes} bytes; send fewer samples at a time",
                )
            require_memory("the request", 2 * size)  # as chunks, and joined
            data = None
            declared_bytes = _binary_data_size(request_input, size, len(body) - offset)
            if declared_bytes is not None:
                data = body[offset : offset + declared_bytes]
                offset += declared_bytes
            elif datatype == "BYTES" and signature is not None and signature.takes_files:
                data = _from_base64(_json_data(request_input, datatype, shape, allows_missing=False), prod(shape))
            if signature is not None and request_input.name in column_names:
                total_cells += prod(shape)
                if total_cells > MAX_COLUMN_VALUES:
                    raise HttpError(
                        "too_large",
                        f"columns by name may have {MAX_COLUMN_VALUES} values; send fewer samples at a time",
                    )
                values: Sequence[object]
                if data is None:
                    values = json_values(bytes(request_input.data), shape)
                else:
                    values = binary_values(data, datatype, prod(shape))
                columns[request_input.name] = RequestColumn(shape, values)
            elif signature is None or not column_names or _is_input_without_columns(request_input.name, signature):
                if data is None:
                    data = _json_data(request_input, datatype, shape, allows_missing)
                inputs.append(InferTensor(request_input.name, datatype, shape, data))
        except ValueError as error:
            raise _bad_input_error(f"input {request_input.name!r}: {error}") from None
    if signature is not None and column_names:
        _check_window_length(signature, columns.values())
        try:
            # The inputs that consist of columns come first among the model's inputs.
            inputs[:0] = [_join_columns(*each, columns) for each in column_inputs(signature)]
        except ValueError as error:
            raise _bad_input_error(str(error)) from None
    if offset < len(body):
        raise _bad_input_error(f"the body has {len(body) - offset} bytes more than the binary_data_size of its inputs")
    binary, deadline_s = _options(request.parameters) if request.parameters else (False, 0.0)
    return ParsedRequest(
        tuple(inputs),
        request.id or "",
        request.parameters or {},
        _requested_outputs(request, binary),
        binary,
        deadline_s,
        bool(column_names),
    )


def _options(parameters: HttpParameters) -> tuple[bool, float]:
    """Return whether the outputs are wanted as binary data, and the deadline in seconds or 0."""
    binary = parameters.get("binary_data_output", False)
    if not isinstance(binary, bool):
        raise _bad_input_error("parameter binary_data_output must be true or false")
    for name, per_second in (("deadline_s", 1), ("timeout", 1e6)):
        value = parameters.get(name, 0)
        if isinstance(value, bool) or not isinstance(value, (int, float)) or value < 0:
            raise _bad_input_error(f"parameter {name} must be a number from 0")
        if value:
            return binary, min(value, MAX_SAFE_INTEGER) / per_second
    return binary, 0.0


def _check_window_length(signature: Signature, columns: Iterable[RequestColumn]) -> None:
    """Raise HttpError if the model takes windows of readings, and a column has another number of them."""
    if not signature.windows or signature.inputs[0].shape[2:] != (signature.windows.length,):
        return
    length = signature.windows.length
    for column in columns:
        if column.shape and length not in column.shape and not (signature.baselines and column.shape[-1] > length):
            raise _bad_input_error(window_problem(length, column.shape[-1], [1, length]))


def _plain_request(readings: PlainReadings, limit_bytes: int) -> ParsedRequest:
    names, cells, (spec, columns) = readings.names, readings.cells, readings.inputs[0]
    rows = len(cells) // len(names)
    inputs: InferTensors
    are_numbers = {column.kind for column in columns} == {"number"} and set(map(type, cells)) <= {float, int}
    try:
        if are_numbers and spec.shape == (-1, len(names)) and spec.datatype.startswith("FP"):  # nothing to convert
            inputs = (InferTensor(spec.name, spec.datatype, (rows, len(names)), _pack_values(spec, cells)),)
        else:
            by_name = {name: RequestColumn((rows,), cells[index :: len(names)]) for index, name in enumerate(names)}
            inputs = tuple(_join_columns(*each, by_name) for each in readings.inputs)
    except ValueError as error:
        raise _bad_input_error(str(error)) from None
    if tensor_bytes(inputs) > limit_bytes:
        raise HttpError("too_large", f"the readings need more than {limit_bytes} bytes; send fewer at a time")
    return ParsedRequest(inputs, readings.id, has_named_columns=True, flat=True, is_list=readings.is_list)


def _is_valid_length(header_value: bytes, body_bytes: int) -> bool:
    # The number of digits is limited first, because int() refuses a very long string.
    return header_value.isdigit() and len(header_value) < 20 and 0 < int(header_value) <= body_bytes


def _is_input_without_columns(name: str, signature: Signature) -> bool:
    """Whether the model has an input of this name after those that consist of named columns."""
    other_inputs = signature.inputs[len(column_inputs(signature)) :]
    return any(spec.name == name for spec in other_inputs) or bool(signature.baselines and name == MACHINE_INPUT)


def media_tensor(content: bytes, signature: Signature) -> InferTensor:
    """Return the input tensor for a body that is just one file or text. Raise HttpError if the model cannot take it."""
    is_file = content.startswith(IMAGE_MAGIC_BYTES) or (
        content.startswith(FILE_MAGIC_BYTES) and content[8:12] == b"WAVE"
    )
    if not signature.takes_files and (is_file or not signature.text):
        if signature.text:
            takes = "text"
        else:
            takes = f"numbers, since it was not trained on image files and declares none; {HOW_TO_DECLARE}"
        raise _bad_input_error(f"the request is a file, but the model takes {takes}")
    return InferTensor(signature.inputs[0].name, "BYTES", (1,), pack_bytes([content.removeprefix(BOM_UTF8)]))


def _from_base64(data: bytes, count: int) -> bytes:
    """Decode packed base64 strings, which may have line breaks and a data URL prefix. Raise ValueError if invalid."""
    try:
        return pack_bytes(
            b64decode(text.rpartition(b"base64,")[2].translate(None, b"\r\n"), validate=True)
            for text in unpack_bytes(data, count)
        )
    except ValueError:
        raise ValueError("an image or a recording in JSON must be its file in base64") from None


def _named_columns(request: _Request, signature: Signature | None) -> frozenset[str]:
    """Return the names of the model's columns if the request gives them by name, and otherwise an empty set.

    Inputs that the model does not take, such as a label column, are ignored in such a request.
    """
    if signature is None or not signature.features:
        return frozenset()
    names = {request_input.name for request_input in request.inputs}
    if not is_keyed_by_column(names, signature):
        return frozenset()
    if len(names) < len(request.inputs):
        raise _bad_input_error("two inputs of the request have the same name")
    if reason := missing_columns_problem(names, signature):
        raise _bad_input_error(f"the request {reason}")
    return frozenset(signature.features)


def _json_data(request_input: _Input, datatype: Datatype, shape: tuple[int, ...], allows_missing: bool) -> bytes:
    """Convert an input's JSON `data` to bytes, or raise ValueError. With `allows_missing`, null is a missing value."""
    if datatype == "FP16":
        raise ValueError("FP16 must be sent as binary data")
    if datatype != "BYTES":
        return from_json(bytes(request_input.data), datatype, shape, allows_missing)
    if prod(shape) > MAX_TEXTS:
        raise HttpError("too_large", f"an input may have {MAX_TEXTS} strings; send fewer samples at a time")
    texts = ["" if text is None and allows_missing else text for text in json_values(bytes(request_input.data), shape)]
    if not all(isinstance(text, str) for text in texts):
        raise ValueError("`data` has a value that is not a string")
    return pack_texts(texts)


def _decode_leniently(text: bytes, allows_missing: bool) -> _Request:
    """Decode a request that may have a byte order mark or NaN, or raise HttpError with what is wrong."""
    try:
        return _REQUEST_DECODER.decode(text.removeprefix(BOM_UTF8))
    except msgspec.ValidationError as error:
        raise _bad_input_error(
            f'{error}; a request is {{"inputs": [{{"name": …, "shape": […], "datatype": …, "data": […]}}]}}'
        ) from None
    except (RecursionError, UnicodeError):
        raise _bad_input_error("the JSON is nested too deeply, or is not UTF-8") from None
    except msgspec.DecodeError as error:
        if allows_missing and b"NaN" in text:
            return _decode_leniently(nan_as_null(text), allows_missing=False)
        if b"NaN" in text or b"Infinity" in text:
            raise _bad_input_error("JSON has no NaN or infinity; a model that takes them needs binary data") from None
        if b"binary_data_size" in text:
            hint = f"; binary data needs the header {JSON_LENGTH_HEADER}"
        else:
            hint = "; `fogctl infer` sends files"
        raise _bad_input_error(
            f"the body is not JSON ({str(error).removeprefix('JSON is malformed: ')}){hint}"
        ) from None


def _datatype_and_shape(request_input: _Input) -> tuple[Datatype, tuple[int, ...]]:
    """Return an input's datatype and shape. Raise ValueError if either is invalid."""
    if request_input.datatype not in _DATATYPES:
        raise ValueError(f"datatype {request_input.datatype!r} is not supported, only {', '.join(_DATATYPES)}")
    try:
        shape = _SHAPE_DECODER.decode(request_input.shape) if len(request_input.shape) <= MAX_SHAPE_BYTES else None
    except msgspec.MsgspecError:
        shape = None
    if shape is None or 0 in shape:
        raise ValueError("`shape` must be an array of at most 32 whole numbers from 1")
    return _DATATYPES[request_input.datatype], shape


def _binary_data_size(request_input: _Input, size_bytes: int, remaining_bytes: int) -> int | None:
    """Return the size of an input's binary data, or None if the input has JSON `data` instead.

    `size_bytes` is the size that its shape implies, and `remaining_bytes` is what is left of the body. Raise ValueError
    if the declared size does not fit them.
    """
    declared_bytes = request_input.parameters.binary_data_size if request_input.parameters else None
    has_binary_data = declared_bytes is not None
    has_json_data = request_input.data not in _NO_DATA
    if has_binary_data == has_json_data:
        raise ValueError("expected either `data` or the parameter binary_data_size")
    if declared_bytes is None:
        return None
    # Strings vary in length, so their shape gives only a lower bound.
    size_fits = declared_bytes >= size_bytes if request_input.datatype == "BYTES" else declared_bytes == size_bytes
    if not size_fits:
        raise ValueError(f"binary_data_size is {declared_bytes}, its shape and datatype need {size_bytes}")
    if declared_bytes > remaining_bytes:
        raise ValueError(f"the binary data is truncated: {remaining_bytes} of {declared_bytes} bytes")
    return declared_bytes


def _requested_outputs(request: _Request, binary: bool) -> dict[str, bool]:
    outputs: dict[str, bool] = {}
    for output in request.outputs or ():
        parameters = output.parameters or _OutputParameters()
        if output.name in outputs:
            raise _bad_input_error(f"output {output.name!r} is requested twice")
        if parameters.classification or parameters.shared_memory_region:
            raise _bad_input_error(
                f"output {output.name!r}: classification and shared memory are not supported; "
                "names of classes are in the output 'class'"
            )
        outputs[output.name] = binary if parameters.binary_data is None else parameters.binary_data
    return outputs


def _bad_input_error(reason: str) -> HttpError:
    return HttpError("bad_input", reason)
