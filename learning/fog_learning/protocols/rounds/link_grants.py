"""Asks a shared radio link which trainers may transmit in a round, for jobs with `participation.grants` (ADR 47).

The server asks by running the op `grant` with the params `round` and `slots`. The answer names the slots that must stay
silent, and those whose update will be *garbled*, which means that it fails the link's error check. An op can only
return tensors and float metrics, so the answer is encoded as the metrics `silent{slot}` and `garbled{slot}`.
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
    """Implement `grant` for a link without radio control, on which all may send and errors are repaired."""
    return {}, GrantAnswer().to_metrics()


def requested_slots(params: Mapping[str, Any]) -> Slots:
    """Return the slots that a `grant` op asks about, which its params hold as a bitmap in hex."""
    return Slots.from_bits(bytes.fromhex(str(params["slots"])))


class GrantAnswer(Struct, frozen=True):
    """The link's decision, which the op returns in the form of metrics."""

    silent: frozenset[int] = frozenset()
    garbled: frozenset[int] = frozenset()

    def to_metrics(self) -> Metrics:
        silent = {f"silent{slot}": 1.0 for slot in sorted(self.silent)}
        garbled = {f"garbled{slot}": 1.0 for slot in sorted(self.garbled)}
        return silent | garbled


class LinkGrants(Struct):
    """The server's record of its grant requests and their answers."""

    requested: Slots | None = field(default=None, name="asked")
    """The slots of the request that is not answered yet."""
    garbled: dict[int, Slots] = field(default_factory=dict)
    """The slots whose update will not count, for each round whose updates may still arrive."""
    all_denied: bool = field(default=False, name="denied")
    """Whether the last answer allowed no slot to send."""
    received_garbled: bool = field(default=False, name="spoilt")
    """Whether a garbled update has arrived in the open round."""

    def open_round(self, oldest_round: int) -> None:
        """Reset for a new round, and forget the rounds before `oldest_round`, whose updates can no longer arrive."""
        self.garbled = {
            round_number: slots for round_number, slots in self.garbled.items() if round_number >= oldest_round
        }
        self.all_denied = self.received_garbled = False

    def request_op(self, round_number: int, slots: Slots) -> RunOp:
        """Return the op that asks which of these slots may send, tagged ("granted", round)."""
        self.requested = slots
        return RunOp(GRANT_OP, {}, ("granted", round_number), {"round": round_number, "slots": slots.bits().hex()})

    def on_answer(self, round_number: int, metrics: Metrics) -> Slots:
        """Record the result of the op, and return the slots that may send."""
        granted = Slots.of(*(slot for slot in self.requested or () if f"silent{slot}" not in metrics))
        self.requested = None
        newly_garbled = [slot for slot in granted if f"garbled{slot}" in metrics]
        self.garbled[round_number] = Slots.of(*self.garbled.get(round_number, ()), *newly_garbled)
        self.all_denied = not granted
        return granted
