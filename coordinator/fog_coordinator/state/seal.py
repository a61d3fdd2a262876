"""The mark by which a coordinator knows its own tables again when a node returns them, even without its state. Pure."""

from __future__ import annotations

import hmac
from typing import Any, Final

import msgspec
from blake3 import blake3

from fog_common.wire.inputs import Inputs
from fog_common.wire.messages import DesiredJob, Placement

CONTEXT: Final = "foglearn: tables of a coordinator"
_encoder = msgspec.msgpack.Encoder(order="deterministic")


class Seal:
    """secret: known to the coordinator alone; '' = anybody could make its marks, as anybody may send in its name at a broker without passwords."""

    def __init__(self, secret: str) -> None:
        self._key = blake3(secret.encode(), derive_key_context=CONTEXT).digest()

    def of(self, spec: dict[str, Any], submitted_at: float, placement: Placement, inputs: Inputs | None, user: str) -> str:
        file = msgspec.msgpack.encode(spec)  # it travels unchanged, and its keys need not be sortable
        return str(blake3(_encoder.encode((file, submitted_at, placement, inputs, user)), key=self._key).hexdigest())

    def fits(self, table: DesiredJob) -> bool:
        """Whether a coordinator with this secret made the table."""
        return table.job == table.placement.job and hmac.compare_digest(
            self.of(table.spec, table.submitted_at, table.placement, table.inputs, table.user).encode(), table.seal.encode()
        )
