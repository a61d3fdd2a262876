"""The full texts of errors that workers have sent sealed (ADR 75). Pure.

Jobs, logs and the journal hold only the short texts, which the broker may read. The full ones replace them in sealed replies alone.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import WireError
from fog_common.identity.interfaces import Keys
from fog_common.sealing.error_details import REFERENCE, opened_details
from fog_common.wire.control.messages import Reply, WorkerState
from fog_common.wire.text import printable

MAX_KEPT: Final = 2000
MAX_TEXT: Final = 64_000
"""Characters of a `Text` on the wire."""


class ErrorDetailsTable:
    def __init__(self) -> None:
        self._by_reference: dict[str, tuple[str, str]] = {}
        """Reference -> (short text, full text), the oldest first."""

    def receive(self, keys: Keys, node: str, old: WorkerState | None, new: WorkerState) -> None:
        """Take the details in a worker's report, if they are new and that node has sealed them. Otherwise the short texts stay."""
        if new.error_details is UNSET or (old is not None and old.error_details == new.error_details):
            return
        with suppress(WireError):
            for short, full in opened_details(keys, node, (new.job, new.submitted_at), new.error_details).items():
                self._by_reference.setdefault(REFERENCE.findall(short)[-1], (short, printable(full)))
        while len(self._by_reference) > MAX_KEPT:
            del self._by_reference[next(iter(self._by_reference))]

    def completed(self, reply: Reply) -> Reply:
        """Return the reply with the full texts. It must not travel unsealed."""
        if not self._by_reference or b" (error " not in (encoded := msgspec.msgpack.encode(reply)):
            return reply
        return replace(reply, body=self._expanded(msgspec.msgpack.decode(encoded)["body"]), error=self._expanded(reply.error))

    def _expanded(self, value: Any) -> Any:
        if isinstance(value, dict):
            return {key: self._expanded(each) for key, each in value.items()}
        if isinstance(value, list):
            return [self._expanded(each) for each in value]
        if isinstance(value, str):
            for reference in set(REFERENCE.findall(value)) & self._by_reference.keys():
                value = value.replace(*self._by_reference[reference])[:MAX_TEXT]
        return value
