"""Replies about stored files."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

from fog_common.buffers import MAX_BLOB_BYTES

MAX_ONNX_BYTES: Final = 2 << 30
"""Of a model that is served: an ONNX file is one message of Protocol Buffers."""
MAX_FILE_BYTES: Final = MAX_BLOB_BYTES
"""Of a file that the coordinator takes."""


class UploadState(Struct, frozen=True, kw_only=True):
    state: Literal["unknown", "receiving", "stored", "failed"]
    """unknown: the upload was given up, or the coordinator has restarted; `file.put` goes on with it."""
    have_bytes: int = 0
    why: str = ""
