"""The error with which an inference request is rejected, over HTTP or MQTT."""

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
    """An error with an HTTP status. Its text goes only to the client, and is never logged."""

    def __init__(self, reason: str, message: str, status: int = 0, headers: Mapping[str, str] | None = None) -> None:
        """Create an error that is counted under `reason` (see fog_common.telemetry.inference_counters).

        If `status` is 0, the default status for that reason is used.
        """
        super().__init__(printable(message, 1000), reason)
        self.status = status or _STATUS[reason]
        self.headers = headers

    @property
    def body(self) -> bytes:
        return msgspec.json.encode({"error": str(self)})
