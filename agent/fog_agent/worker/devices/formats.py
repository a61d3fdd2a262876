"""The two forms of a device's request and of its reply: the JSON of the HTTP server, and a binary one (docs/reference/protocols.md). Pure."""

from __future__ import annotations

import struct
from codecs import BOM_UTF8
from math import prod
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_agent.shared.captured_rows import ID_CHARS
from fog_agent.worker.http.request import PostedRequest, media_tensor, parse_request
from fog_agent.worker.http.response import encode_answer, needed_outputs
from fog_agent.worker.request_errors import HttpError
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.types import Word
from fog_learning.serving.inference.checks import FILE_STARTS, ITEM_BYTES
from fog_learning.serving.inference.messages import InferAnswer, InferRequest, InferTensor

BINARY: Final = 1
"""First byte of the binary form; no JSON begins with it."""
REQUEST_HEAD: Final = struct.Struct("<BBHI")  # BINARY, coding of the values, deadline in ms, id
REPLY_HEAD: Final = struct.Struct("<BxHII")  # BINARY, status, id, version
AS_MODEL, AS_BYTES, AS_FILE = 0, 1, 2
"""Codings: the datatype of the model's input, one unsigned byte for each FP32 value, or one image file, WAV file or text."""
PIECE: Final = 16_384
"""Bytes that are widened at once."""


class _Identified(Struct, gc=False):
    id: Word | None = None


_IDENTIFIED: Final = msgspec.json.Decoder(_Identified)


class JsonForm(Struct, frozen=True, gc=False):
    id: str = ""
    posted: PostedRequest | None = None
    """None: the request was not read beyond its id."""

    def read(self, payload: bytes, signature: Signature, limit_bytes: int) -> tuple[JsonForm, InferRequest]:
        """(the form of the answer, the request). limit_bytes: of the tensors. HttpError."""
        posted = parse_request(payload, None, limit_bytes, signature)
        if posted.binary or any(posted.outputs.values()):
            raise HttpError("bad_input", "a JSON request over MQTT has no binary outputs; send it in the binary form")
        if len(posted.id) > ID_CHARS:  # the form stays in memory while the request is open
            raise HttpError("bad_input", f"the id of a request over MQTT may have {ID_CHARS} characters, got {len(posted.id)}")
        request = InferRequest(posted.inputs, posted.id, 0, needed_outputs(posted, signature), posted.deadline_s)
        return JsonForm(posted.id, replace(posted, inputs=(), parameters={})), request

    def answer(self, model: str, signature: Signature, answer: InferAnswer) -> bytes:
        assert self.posted is not None
        return encode_answer(model, signature, self.posted, answer)[0]

    def refusal(self, error: HttpError) -> bytes:
        return msgspec.json.encode({"id": self.id, "status": error.status, "reason": error.reason, "error": str(error)})


class BinaryForm(Struct, frozen=True, gc=False):
    id: int = 0

    def read(self, payload: bytes, signature: Signature, limit_bytes: int) -> tuple[BinaryForm, InferRequest]:
        """As JsonForm.read."""
        spec = signature.inputs[0]
        if len(payload) < REQUEST_HEAD.size:
            raise HttpError("bad_input", f"a binary request begins with a header of {REQUEST_HEAD.size} bytes, got {len(payload)}")
        if len(signature.inputs) > 1 or spec.datatype == "BYTES" or not spec.shape or min(spec.shape[1:], default=1) < 1:
            raise HttpError("bad_input", "the binary form is for models with one input whose samples have a fixed size; send JSON")
        _, coding, deadline_ms, _ = REQUEST_HEAD.unpack_from(payload)
        if coding == AS_FILE and (signature.takes_media or payload.startswith(FILE_STARTS, REQUEST_HEAD.size)):
            return self, InferRequest((media_tensor(payload[REQUEST_HEAD.size :], signature),), str(self.id or ""), deadline_s=deadline_ms / 1000)
        if coding != AS_MODEL and (coding, spec.datatype) != (AS_BYTES, "FP32"):
            raise HttpError("bad_input", f"the second byte must be {AS_MODEL} ({spec.datatype}), or {AS_BYTES} (one byte per value) if that is FP32")
        data, row_values = payload[REQUEST_HEAD.size :], prod(spec.shape[1:])
        row_bytes = row_values * (1 if coding == AS_BYTES else ITEM_BYTES[spec.datatype])
        rows, rest = divmod(len(data), row_bytes)
        if rest or not rows:
            raise HttpError("bad_input", f"a sample has {row_bytes} bytes, got {len(data)} after the header; send whole samples")
        if rows * row_values * ITEM_BYTES[spec.datatype] > limit_bytes:
            raise HttpError("too_large", f"the samples need more than {limit_bytes} bytes; send fewer at a time")
        tensor = InferTensor(spec.name, spec.datatype, (rows, *spec.shape[1:]), _widened(data) if coding == AS_BYTES else data)
        return self, InferRequest((tensor,), str(self.id or ""), deadline_s=deadline_ms / 1000)

    def answer(self, model: str, signature: Signature, answer: InferAnswer) -> bytes:
        return b"".join([REPLY_HEAD.pack(BINARY, 200, self.id, answer.version), *(tensor.data for tensor in answer.outputs)])

    def refusal(self, error: HttpError) -> bytes:
        return REPLY_HEAD.pack(BINARY, error.status, self.id, 0) + f"{error.reason}: {error}".encode()


RequestForm = JsonForm | BinaryForm


def form_of(payload: bytes) -> RequestForm:
    """The form of any bytes, with their id if that can be read."""
    if payload[0] == BINARY:
        return BinaryForm(REQUEST_HEAD.unpack_from(payload)[3] if len(payload) >= REQUEST_HEAD.size else 0)
    try:
        return JsonForm(_IDENTIFIED.decode(payload.removeprefix(BOM_UTF8)).id or "")
    except (msgspec.MsgspecError, RecursionError, UnicodeError):
        return JsonForm()


def _widened(data: bytes) -> bytes:
    pieces = (data[start : start + PIECE] for start in range(0, len(data), PIECE))
    return b"".join(struct.pack(f"<{len(piece)}f", *piece) for piece in pieces)
