"""Keeps, in the coordinator's memory, the full texts of errors that workers send encrypted (ADR 75). It does no I/O.

Jobs, logs and the coordinator's database hold only a short text, which the MQTT broker may read and which contains a
reference to the full one. The full text replaces it only in sealed (end-to-end encrypted) replies to users.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import WireError
from fog_common.identity.interfaces import IdentityKeys
from fog_common.sealing.error_details import REFERENCE_PATTERN, open_error_details
from fog_common.wire.control.messages import Reply, WorkerState
from fog_common.wire.text import printable

MAX_STORED_ERRORS: Final = 2000
MAX_TEXT_CHARS: Final = 64_000
"""The length limit of the wire type `Text`."""


class ErrorDetailsTable:
    """Maps the references in short error texts to the full texts, for the most recent errors."""

    def __init__(self) -> None:
        self._by_reference: dict[str, tuple[str, str]] = {}
        """The short and the full text for each reference, oldest first."""

    def receive(self, keys: IdentityKeys, node: str, old_report: WorkerState | None, new_report: WorkerState) -> None:
        """Store the full texts in a worker's report, if they are new and were sealed by that node."""
        if new_report.error_details is UNSET:
            return
        if old_report is not None and old_report.error_details == new_report.error_details:
            return
        with suppress(WireError):
            full_texts = open_error_details(
                keys, node, (new_report.job, new_report.submitted_at), new_report.error_details
            )
            for short_text, full_text in full_texts.items():
                reference = REFERENCE_PATTERN.findall(short_text)[-1]  # a short text ends with its own reference
                self._by_reference.setdefault(reference, (short_text, printable(full_text)))
        while len(self._by_reference) > MAX_STORED_ERRORS:
            del self._by_reference[next(iter(self._by_reference))]

    def with_full_texts(self, reply: Reply) -> Reply:
        """Return the reply with the full texts. It must not travel unsealed."""
        if not self._by_reference:
            return reply
        encoded = msgspec.msgpack.encode(reply)
        if b" (error " not in encoded:  # every reference begins like this
            return reply
        return replace(
            reply,
            body=self._expand_references(msgspec.msgpack.decode(encoded)["body"]),
            error=self._expand_references(reply.error),
        )

    def _expand_references(self, value: Any) -> Any:
        if isinstance(value, dict):
            return {key: self._expand_references(item) for key, item in value.items()}
        if isinstance(value, list):
            return [self._expand_references(item) for item in value]
        if isinstance(value, str):
            for reference in set(REFERENCE_PATTERN.findall(value)) & self._by_reference.keys():
                short_text, full_text = self._by_reference[reference]
                value = value.replace(short_text, full_text)[:MAX_TEXT_CHARS]
        return value
