"""The size limits of the files that the coordinator stores, such as models, and its reply about an upload."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

from fog_common.buffers import MAX_BLOB_BYTES

MAX_ONNX_BYTES: Final = 2 << 30
"""The size limit of a served model, since an ONNX file is a single Protocol Buffers message."""
MAX_FILE_BYTES: Final = MAX_BLOB_BYTES
"""The size limit of a file that is uploaded to the coordinator."""


class UploadState(Struct, frozen=True, kw_only=True):
    """The progress of an upload. `have_bytes` have arrived, and `why` is the reason for a failure."""

    state: Literal["unknown", "receiving", "stored", "failed"]
    """`unknown` means that the upload was abandoned or the coordinator has restarted. The request `file.put` resumes
    it.
    """
    have_bytes: int = 0
    why: str = ""
