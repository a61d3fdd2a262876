"""The body of an inference request in the Open Inference Protocol, with binary tensor data. Pure.

Sources: kserve/open-inference-protocol, specification/protocol/inference_rest.md; triton-inference-server/server,
docs/protocol/extension_binary_data.md.
"""

from __future__ import annotations

import re
import struct
from base64 import b64decode
from codecs import BOM_UTF8
from collections.abc import Mapping, Sequence
from itertools import chain
from math import prod
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta, Raw, Struct

from fog_agent.worker.http.json_tensors import binary_values, from_json, json_values, struct_code
from fog_agent.worker.request_errors import HttpError
from fog_common.wire.serving.deployment import Datatype, ServedColumn, Signature, TensorSpec
from fog_common.wire.types import FEW, LARGEST, Dims, Whole, Word
from fog_learning.data.requests.served_columns import cells, column_inputs, fits, is_by_name, lacking_columns
from fog_learning.serving.inference.checks import FILE_STARTS, HOW_TO_DECLARE, IMAGE_STARTS, ITEM_BYTES
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES, MOST_TEXTS, InferTensor, packed_bytes, packed_texts, unpacked_bytes

MOST_CELLS: Final = 200_000
"""Values of a request by name. Each becomes an object, on the thread of the server."""


class PostedColumn(NamedTuple):
    """The inputs of a model from a request that has one input for each column, as MLServer's codec for pandas sends a table."""

    shape: tuple[int, ...]
    values: Sequence[object]
    """In row-major order."""


def joined_columns(spec: TensorSpec, columns: Sequence[ServedColumn], posted: Mapping[str, PostedColumn]) -> InferTensor:
    """One input of the model. posted: has all its columns. ValueError, without a value in it."""
    first = columns[0].name
    rows, *each_row = shape = _shape(spec, first, posted[first].shape)
    for column in columns:
        if _shape(spec, column.name, posted[column.name].shape) != shape:
            raise ValueError(f"column {column.name!r} has shape {list(posted[column.name].shape)}, but {first!r} has {list(posted[first].shape)}")
    step, values = prod(each_row), [cells(posted[column.name].values, column) for column in columns]
    pieces = zip(*values, strict=True) if step == 1 else (each[at : at + step] for at in range(0, rows * step, step) for each in values)
    return InferTensor(spec.name, spec.datatype, (rows, len(columns), *each_row), _packed(spec, list(chain.from_iterable(pieces))))


def _shape(spec: TensorSpec, name: str, given: tuple[int, ...]) -> tuple[int, ...]:
    """That of the input without its axis of columns."""
    wanted = (*spec.shape[:1], *spec.shape[2:])
    shape = given[:1] + given[2:] if len(given) == len(spec.shape) and given[1:2] == (1,) else given
    if not fits(shape, wanted):
        raise ValueError(f"column {name!r} has shape {list(given)}, the model takes {list(wanted)}, where -1 is any length")
    return shape


def _packed(spec: TensorSpec, values: list[float | str]) -> bytes:
    if spec.datatype == "BYTES":
        return packed_texts(map(str, values))
    if not spec.datatype.startswith("FP"):
        values = [int(value) if float(value).is_integer() else value for value in values]
    try:
        return struct.pack(f"<{len(values)}{'B' if spec.datatype == 'BOOL' else struct_code(spec.datatype)}", *values)
    except (struct.error, OverflowError):
        raise ValueError(f"a column has a value that {spec.datatype}, which the model takes, cannot hold") from None


JSON_LENGTH: Final = "Inference-Header-Content-Length"
MAX_STRINGS: Final = 20_000
"""Keys and strings of a request. With SHAPE_BYTES they bound the objects that decoding makes: the decoder checks a length only afterwards."""
SHAPE_BYTES: Final = 2000
HttpParameters = Annotated[dict[Word, bool | int | float | Annotated[str, Meta(max_length=4096)] | None], Meta(max_length=100)]


class _InputParameters(Struct, gc=False):
    binary_data_size: Whole | None = None


class _Input(Struct, gc=False):
    name: Word
    shape: Raw
    datatype: Word
    parameters: _InputParameters | None = None
    data: Raw = Raw()


class _OutputParameters(Struct, gc=False):
    binary_data: bool | None = None
    classification: int = 0
    shared_memory_region: Word = ""


class _Output(Struct, gc=False):
    name: Word
    parameters: _OutputParameters | None = None


class _Request(Struct, gc=False):
    inputs: Annotated[list[_Input], Meta(max_length=FEW)]
    id: str | None = None
    parameters: HttpParameters | None = None
    outputs: Annotated[list[_Output], Meta(max_length=FEW)] | None = None


class PostedRequest(Struct, frozen=True, gc=False):
    inputs: tuple[InferTensor, ...]
    id: str
    parameters: HttpParameters
    outputs: dict[str, bool]
    """Name of each requested output -> whether it is wanted as binary data; {}: all, as `binary` says."""
    binary: bool
    deadline_s: float
    """0: the job's."""
    by_name: bool = False
    """It had an input for each column, of which `inputs` were made."""


_REQUEST: Final = msgspec.json.Decoder(_Request)
_OBJECT: Final = re.compile(rb"(\xef\xbb\xbf)?\s*\{")
_LIST: Final = re.compile(rb'(\xef\xbb\xbf)?\s*\[\s*["{].*["}]\s*\]\s*', re.DOTALL)
"""Several texts, which must not be answered as one. A line of a log may begin with a bracket, too."""
_NO_DATA: Final = (Raw(), Raw(b"null"))
_SHAPE: Final = msgspec.json.Decoder(Dims)
_DATATYPES: Final[dict[str, Datatype]] = {name: name for name in ITEM_BYTES}


def parse_request(
    body: bytes, json_length: bytes | None = None, limit_bytes: int = MAX_TENSOR_BYTES, signature: Signature | None = None
) -> PostedRequest:
    """json_length: the header JSON_LENGTH, if there is one. limit_bytes: of all tensors. signature: of the model, whose columns may be named.

    A body that is no JSON object is one image, recording or text, if the model takes such.
    HttpError (400, 413) without a value of a tensor in it.
    """
    if json_length is None and signature is not None and not _OBJECT.match(body) and (signature.takes_media or body.startswith(FILE_STARTS)):
        if _LIST.fullmatch(body):
            raise _bad('the body is a JSON list; send {"inputs": [{"name": "input", "datatype": "BYTES", "shape": [N], "data": THAT_LIST}]}')
        return PostedRequest((media_tensor(body, signature),), "", {}, {}, False, 0.0)
    if json_length is not None and not (json_length.isdigit() and len(json_length) < 20 and 0 < int(json_length) <= len(body)):
        raise _bad(f"{JSON_LENGTH} must be the length of the JSON with which the body of {len(body)} bytes begins")
    at = len(body) if json_length is None else int(json_length)
    request, inputs, total_bytes, total_cells = _decoded(body[:at]), [], 0, 0
    named, columns = _named_columns(request, signature), {}
    for given in request.inputs:
        try:
            datatype, shape = _form(given)
            size = prod(shape) * ITEM_BYTES[datatype]
            if (total_bytes := total_bytes + size) > limit_bytes:
                raise HttpError("too_large", f"the shapes of the inputs need more than {limit_bytes} bytes; send fewer samples at a time")
            data = None
            if (declared := _binary_bytes(given, size, len(body) - at)) is not None:
                data, at = body[at : at + declared], at + declared
            elif datatype == "BYTES" and signature is not None and signature.takes_files:
                data = _from_base64(_json_data(given, datatype, shape, False), prod(shape))
            if signature is not None and given.name in named:
                if (total_cells := total_cells + prod(shape)) > MOST_CELLS:
                    raise HttpError("too_large", f"columns by name may have {MOST_CELLS} values; send fewer samples at a time")
                values = json_values(bytes(given.data), shape) if data is None else binary_values(data, datatype, prod(shape))
                columns[given.name] = PostedColumn(shape, values)
            elif signature is None or not named or any(spec.name == given.name for spec in signature.inputs[len(column_inputs(signature)) :]):
                missing = signature is not None and bool(signature.columns)
                inputs.append(InferTensor(given.name, datatype, shape, _json_data(given, datatype, shape, missing) if data is None else data))
        except ValueError as error:
            raise _bad(f"input {given.name!r}: {error}") from None
    if signature is not None and named:
        try:
            inputs[:0] = [joined_columns(spec, own, columns) for spec, own in column_inputs(signature)]
        except ValueError as error:
            raise _bad(str(error)) from None
    if at < len(body):
        raise _bad(f"the body has {len(body) - at} bytes more than the binary_data_size of its inputs")
    parameters = request.parameters or {}
    if not isinstance(binary := parameters.get("binary_data_output", False), bool):
        raise _bad("parameter binary_data_output must be true or false")
    deadline_s = _amount(parameters, "deadline_s") or _amount(parameters, "timeout") / 1e6
    return PostedRequest(tuple(inputs), request.id or "", parameters, _outputs(request, binary), binary, deadline_s, bool(named))


def media_tensor(content: bytes, signature: Signature) -> InferTensor:
    """The input of a request that is nothing but one file or one text. HttpError if the model takes no such thing."""
    is_file = content.startswith(IMAGE_STARTS) or (content.startswith(FILE_STARTS) and content[8:12] == b"WAVE")
    if not signature.takes_files and (is_file or not signature.text):
        takes = "text" if signature.text else f"numbers, since it was not trained on image files and declares none; {HOW_TO_DECLARE}"
        raise _bad(f"the request is a file, but the model takes {takes}")
    return InferTensor(signature.inputs[0].name, "BYTES", (1,), packed_bytes([content.removeprefix(BOM_UTF8)]))


def _from_base64(data: bytes, count: int) -> bytes:
    """Line breaks and the prefix of a data URL are allowed. ValueError."""
    try:
        return packed_bytes(b64decode(text.rpartition(b"base64,")[2].translate(None, b"\r\n"), validate=True) for text in unpacked_bytes(data, count))
    except ValueError:
        raise ValueError("an image or a recording in JSON must be its file in base64") from None


def _named_columns(request: _Request, signature: Signature | None) -> frozenset[str]:
    """The model's columns, if the request gives them by name. Its further inputs, such as a label, are then left out."""
    if signature is None or not signature.features or not is_by_name(names := {given.name for given in request.inputs}, signature):
        return frozenset()
    if len(names) < len(request.inputs):
        raise _bad("two inputs of the request have the same name")
    if why := lacking_columns(names, signature):
        raise _bad(f"the request {why}")
    return frozenset(signature.features)


def _json_data(given: _Input, datatype: Datatype, shape: tuple[int, ...], missing: bool) -> bytes:
    """missing: null stands for a missing value. ValueError."""
    if datatype == "FP16":
        raise ValueError("FP16 must be sent as binary data")
    if datatype != "BYTES":
        return from_json(bytes(given.data), datatype, shape, missing)
    if prod(shape) > MOST_TEXTS:
        raise HttpError("too_large", f"an input may have {MOST_TEXTS} strings; send fewer samples at a time")
    texts = ["" if text is None and missing else text for text in json_values(bytes(given.data), shape)]
    if not all(isinstance(text, str) for text in texts):
        raise ValueError("`data` has a value that is not a string")
    return packed_texts(texts)


def _decoded(text: bytes) -> _Request:
    if len(text) > 2 * MAX_STRINGS and text.count(b'"') > 2 * MAX_STRINGS:
        raise _bad(f"the request has more than {MAX_STRINGS} keys and strings; send fewer samples at a time, or strings as binary data")
    try:
        return _REQUEST.decode(text.removeprefix(BOM_UTF8))
    except msgspec.ValidationError as error:
        raise _bad(f'{error}; a request is {{"inputs": [{{"name": …, "shape": […], "datatype": …, "data": […]}}]}}') from None
    except (RecursionError, UnicodeError):
        raise _bad("the JSON is nested too deeply, or is not UTF-8") from None
    except msgspec.DecodeError as error:
        if b"NaN" in text or b"Infinity" in text:
            raise _bad("JSON has no NaN or infinity; a model that takes them needs binary data") from None
        hint = f"; binary data needs the header {JSON_LENGTH}" if b"binary_data_size" in text else "; `fogctl infer` sends files"
        raise _bad(f"the body is not JSON ({str(error).removeprefix('JSON is malformed: ')}){hint}") from None


def _form(given: _Input) -> tuple[Datatype, tuple[int, ...]]:
    """(datatype, shape). ValueError."""
    if given.datatype not in _DATATYPES:
        raise ValueError(f"datatype {given.datatype!r} is not supported, only {', '.join(_DATATYPES)}")
    try:
        shape = _SHAPE.decode(given.shape) if len(given.shape) <= SHAPE_BYTES else None
    except msgspec.MsgspecError:
        shape = None
    if shape is None or 0 in shape:
        raise ValueError("`shape` must be an array of at most 32 whole numbers from 1")
    return _DATATYPES[given.datatype], shape


def _binary_bytes(given: _Input, size_bytes: int, left_bytes: int) -> int | None:
    """None if the input has `data`. size_bytes: by its shape. left_bytes: of the body's binary data. ValueError."""
    declared = given.parameters.binary_data_size if given.parameters else None
    if (declared is None) == (given.data in _NO_DATA):
        raise ValueError("expected either `data` or the parameter binary_data_size")
    if declared is None:
        return None
    if declared < size_bytes if given.datatype == "BYTES" else declared != size_bytes:
        raise ValueError(f"binary_data_size is {declared}, its shape and datatype need {size_bytes}")
    if declared > left_bytes:
        raise ValueError(f"the binary data is truncated: {left_bytes} of {declared} bytes")
    return declared


def _outputs(request: _Request, binary: bool) -> dict[str, bool]:
    outputs: dict[str, bool] = {}
    for output in request.outputs or ():
        parameters = output.parameters or _OutputParameters()
        if output.name in outputs:
            raise _bad(f"output {output.name!r} is requested twice")
        if parameters.classification or parameters.shared_memory_region:
            raise _bad(f"output {output.name!r}: classification and shared memory are not supported; names of classes are in the output 'class'")
        outputs[output.name] = binary if parameters.binary_data is None else parameters.binary_data
    return outputs


def _amount(parameters: HttpParameters, name: str) -> float:
    value = parameters.get(name, 0)
    if isinstance(value, bool) or not isinstance(value, int | float) or value < 0:
        raise _bad(f"parameter {name} must be a number from 0")
    return float(min(value, LARGEST))


def _bad(why: str) -> HttpError:
    return HttpError("bad_input", why)
