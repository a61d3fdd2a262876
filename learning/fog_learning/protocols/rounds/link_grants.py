"""The question of a root to its link: which of these slots may send in this round (`participation.grants`, ADR 47). Pure.

The op `grant` has the numbers `round` and `slots`. Its answer names the slots that must stay silent, and those whose update will fail the link's check.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec import Struct, field

from fog_common.runtime.machine import Metrics, RunOp
from fog_common.wire.control.slots import Slots
from fog_learning.core.op_table import GRANT_OP


def grant_all(
    backend: object, task: str, inputs: dict[str, Any], params: Mapping[str, Any]
) -> tuple[dict[str, Any], Metrics]:
    """The op on a link without radio control: all may send, and the link repairs its errors."""
    return {}, GrantAnswer().to_metrics()


def requested_slots(params: Mapping[str, Any]) -> Slots:
    """question: the numbers of the op."""
    return Slots.from_bits(bytes.fromhex(str(params["slots"])))


class GrantAnswer(Struct, frozen=True):
    silent: frozenset[int] = frozenset()
    garbled: frozenset[int] = frozenset()

    def to_metrics(self) -> Metrics:
        return {f"silent{slot}": 1.0 for slot in sorted(self.silent)} | {
            f"garbled{slot}": 1.0 for slot in sorted(self.garbled)
        }


class LinkGrants(Struct):
    """A root's record of its questions."""

    requested: Slots | None = field(default=None, name="asked")
    """Slots of the question that is not answered yet."""
    garbled: dict[int, Slots] = field(default_factory=dict)
    """round -> slots whose update of it never counts, while its updates may come."""
    all_denied: bool = field(default=False, name="denied")
    """The last answer let no slot send."""
    received_garbled: bool = field(default=False, name="spoilt")
    """A garbled update of the open round has come."""

    def open_round(self, oldest_round: int) -> None:
        """oldest: the first round whose updates may still come."""
        self.garbled = {
            round_number: slots for round_number, slots in self.garbled.items() if round_number >= oldest_round
        }
        self.all_denied = self.received_garbled = False

    def request_op(self, round_number: int, slots: Slots) -> RunOp:
        """The op has the tag ("granted", number)."""
        self.requested = slots
        return RunOp(GRANT_OP, {}, ("granted", round_number), {"round": round_number, "slots": slots.bits().hex()})

    def on_answer(self, round_number: int, metrics: Metrics) -> Slots:
        """Takes the numbers of the op; returns the slots that may send."""
        granted, self.requested = (
            Slots.of(*(slot for slot in self.requested or () if f"silent{slot}" not in metrics)),
            None,
        )
        self.garbled[round_number] = Slots.of(
            *self.garbled.get(round_number, ()), *(slot for slot in granted if f"garbled{slot}" in metrics)
        )
        self.all_denied = not granted
        return granted
