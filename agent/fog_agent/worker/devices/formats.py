"""Parses the inference requests that devices send over MQTT, and encodes replies.

There are two formats: the JSON that the HTTP server also takes, and a compact binary one (see
docs/reference/protocols.md). A format object remembers what is needed to reply to one request. This module does no I/O.
"""

from __future__ import annotations

import struct
from codecs import BOM_UTF8
from math import prod
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_agent.shared.captured_rows import MAX_ID_CHARS
from fog_agent.worker.http.flat_response import AnswerOrigin, ask_for_flat_answer, encode_flat_answer, row_count
from fog_agent.worker.http.request import ParsedRequest, media_tensor, parse_request
from fog_agent.worker.http.response import encode_answer, needed_outputs
from fog_agent.worker.request_errors import HttpError
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.types import ShortStr
from fog_learning.serving.inference.checks import FILE_MAGIC_BYTES, ITEM_BYTES
from fog_learning.serving.inference.messages import InferAnswer, InferRequest, InferTensor
from fog_learning.serving.inference.photo_answers import is_photo_answer

BINARY_MARKER: Final = 1
"""The first byte of the binary format. No JSON text begins with it."""
REQUEST_HEADER: Final = struct.Struct("<BBHI")  # BINARY_MARKER, coding of the values, deadline in ms, id
REPLY_HEADER: Final = struct.Struct("<BxHII")  # BINARY_MARKER, status, id, version
CODING_MODEL_DTYPE, CODING_UINT8, CODING_FILE = 0, 1, 2
"""How a binary request encodes its input: in the model's datatype, as one unsigned byte for each FP32 value, or as a
single image file, WAV file or text."""
CHUNK_BYTES: Final = 16_384
"""How many bytes are converted to floats at a time."""
MAX_FLAT_ANSWER_MEMORY_BYTES: Final = 64 << 20
"""A flat answer that takes more memory to build would not fit into a message."""


class _RequestIdOnly(Struct, gc=False):
    id: ShortStr | None = None


_ID_DECODER: Final = msgspec.json.Decoder(_RequestIdOnly)


class JsonFormat(Struct, frozen=True, gc=False):
    """The JSON format of one request and its reply."""

    id: str = ""
    parsed: ParsedRequest | None = None
    """The request without its inputs, or None if only its id has been read."""
    flat: bool = False
    """Whether the request's topic asks for the flat form of events. The request itself may then be binary too."""
    rows: int = 0

    def parse(self, payload: bytes, signature: Signature, limit_bytes: int) -> tuple[JsonFormat, InferRequest]:
        """Return the format for the reply, and the request.

        Raise HttpError if the request is invalid, or if its tensors need more than `limit_bytes`.
        """
        if payload and payload[0] == BINARY_MARKER:
            _, request = BinaryFormat().parse(payload, signature, limit_bytes)
            parsed = ParsedRequest(request.inputs, self.id, {}, {}, binary=False, deadline_s=request.deadline_s)
        else:
            parsed = parse_request(payload, None, limit_bytes, signature)
        if self.flat:
            parsed = ask_for_flat_answer(parsed)
        # `outputs` says for each requested output whether it is wanted as binary data.
        if parsed.binary or any(parsed.outputs.values()):
            raise HttpError("bad_input", "a JSON request over MQTT has no binary outputs; send it in the binary form")
        if len(parsed.id) > MAX_ID_CHARS:  # the id stays in memory until the reply is sent
            raise HttpError(
                "bad_input", f"the id of a request over MQTT may have {MAX_ID_CHARS} characters, got {len(parsed.id)}"
            )
        # Version 0 is the one that the node serves by default.
        request = InferRequest(parsed.inputs, parsed.id, 0, needed_outputs(parsed, signature), parsed.deadline_s)
        reply_options = replace(parsed, inputs=(), parameters={})
        return JsonFormat(parsed.id, reply_options, self.flat, row_count(parsed.inputs)), request

    def encode_answer(self, origin: AnswerOrigin, signature: Signature, answer: InferAnswer) -> bytes:
        assert self.parsed is not None
        if self.parsed.flat:
            return encode_flat_answer(origin, signature, self.parsed, self.rows, answer, _require_small_answer)
        json_text, _binary_parts = encode_answer(origin.model, signature, self.parsed, answer)
        return json_text

    def encode_error(self, error: HttpError) -> bytes:
        return msgspec.json.encode({"id": self.id, "status": error.status, "reason": error.reason, "error": str(error)})


class BinaryFormat(Struct, frozen=True, gc=False):
    """The binary format of one request and its reply: a fixed header, followed by the raw values."""

    id: int = 0
    """The id that the device gave the request, or 0 if it gave none."""

    def parse(self, payload: bytes, signature: Signature, limit_bytes: int) -> tuple[BinaryFormat, InferRequest]:
        """Return the format for the reply, and the request. Raise HttpError as `JsonFormat.parse` does."""
        spec = signature.inputs[0]
        if len(payload) < REQUEST_HEADER.size:
            raise HttpError(
                "bad_input", f"a binary request begins with a header of {REQUEST_HEADER.size} bytes, got {len(payload)}"
            )
        has_fixed_size_rows = spec.datatype != "BYTES" and bool(spec.shape) and min(spec.shape[1:], default=1) >= 1
        if len(signature.inputs) > 1 or not has_fixed_size_rows:
            raise HttpError(
                "bad_input", "the binary form is for models with one input whose samples have a fixed size; send JSON"
            )
        _, coding, deadline_ms, _ = REQUEST_HEADER.unpack_from(payload)
        # FILE_MAGIC_BYTES are the bytes with which JPEG, PNG and WAV files begin.
        if coding == CODING_FILE and (
            signature.takes_media or payload.startswith(FILE_MAGIC_BYTES, REQUEST_HEADER.size)
        ):
            media = media_tensor(payload[REQUEST_HEADER.size :], signature)
            return self, InferRequest((media,), str(self.id or ""), deadline_s=deadline_ms / 1000)
        if coding != CODING_MODEL_DTYPE and (coding, spec.datatype) != (CODING_UINT8, "FP32"):
            raise HttpError(
                "bad_input",
                f"the second byte must be {CODING_MODEL_DTYPE} ({spec.datatype}), "
                f"or {CODING_UINT8} (one byte per value) if that is FP32",
            )
        data = payload[REQUEST_HEADER.size :]
        row_values = prod(spec.shape[1:])
        row_bytes = row_values * (1 if coding == CODING_UINT8 else ITEM_BYTES[spec.datatype])
        rows, leftover_bytes = divmod(len(data), row_bytes)
        if leftover_bytes or not rows:
            raise HttpError(
                "bad_input", f"a sample has {row_bytes} bytes, got {len(data)} after the header; send whole samples"
            )
        if rows * row_values * ITEM_BYTES[spec.datatype] > limit_bytes:
            raise HttpError("too_large", f"the samples need more than {limit_bytes} bytes; send fewer at a time")
        if coding == CODING_UINT8:
            data = _uint8_to_float32(data)
        tensor = InferTensor(spec.name, spec.datatype, (rows, *spec.shape[1:]), data)
        return self, InferRequest((tensor,), str(self.id or ""), deadline_s=deadline_ms / 1000)

    def encode_answer(self, origin: AnswerOrigin, signature: Signature, answer: InferAnswer) -> bytes:
        header = REPLY_HEADER.pack(BINARY_MARKER, 200, self.id, answer.version)
        outputs = answer.outputs
        if is_photo_answer(signature, outputs):  # the count comes first, since it gives the length of the others
            *others, count = outputs
            outputs = (count, *others)
        return b"".join([header, *(tensor.data for tensor in outputs)])

    def encode_error(self, error: HttpError) -> bytes:
        return REPLY_HEADER.pack(BINARY_MARKER, error.status, self.id, 0) + f"{error.reason}: {error}".encode()


RequestFormat = JsonFormat | BinaryFormat


def detect_format(payload: bytes, flat: bool = False) -> RequestFormat:
    """Return the format of a non-empty payload, valid or not, with the request's id if it can be read.

    `flat` says that the topic asks for a flat answer, which is always JSON.
    """
    if payload[0] == BINARY_MARKER:
        request_id = REQUEST_HEADER.unpack_from(payload)[-1] if len(payload) >= REQUEST_HEADER.size else 0
        return JsonFormat(str(request_id or ""), flat=True) if flat else BinaryFormat(request_id)
    try:
        return JsonFormat(_ID_DECODER.decode(payload.removeprefix(BOM_UTF8)).id or "", flat=flat)
    except (msgspec.MsgspecError, RecursionError, UnicodeError):
        return JsonFormat(flat=flat)


def _require_small_answer(subject: str, needed_bytes: int) -> None:
    if needed_bytes > MAX_FLAT_ANSWER_MEMORY_BYTES:
        raise HttpError("too_large", f"{subject} is too long for a message; send fewer samples, or use HTTP")


def _uint8_to_float32(data: bytes) -> bytes:
    chunks = (data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES))
    return b"".join(struct.pack(f"<{len(chunk)}f", *chunk) for chunk in chunks)
