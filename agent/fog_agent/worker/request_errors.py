"""The errors of HTTP requests."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from fog_common.errors import WireError
from fog_common.wire.text import printable
from fog_learning.serving.inference.messages import HTTP_STATUS

_STATUS: Final = {"unauthorized": 401, "unsupported": 415} | {
    str(reason): status for reason, status in HTTP_STATUS.items()
}


class HttpError(WireError):
    """Only its client reads the text; no log does."""

    def __init__(self, reason: str, message: str, status: int = 0, headers: Mapping[str, str] | None = None) -> None:
        """reason: by which it is counted (fog_common.telemetry.inference_counters). status: 0 = the usual one of the reason."""
        super().__init__(printable(message, 1000), reason)
        self.status = status or _STATUS[reason]
        self.headers = headers

    @property
    def body(self) -> bytes:
        return msgspec.json.encode({"error": str(self)})
