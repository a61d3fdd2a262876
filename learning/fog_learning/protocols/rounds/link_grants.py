"""The question of a root to its link: which of these slots may send in this round (`participation.grants`, ADR 47). Pure.

The op `grant` has the numbers `round` and `slots`. Its answer names the slots that must stay silent, and those whose update will fail the link's check.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec import Struct, field

from fog_common.runtime.machine import Numbers, Run
from fog_common.wire.control.slots import Slots
from fog_learning.core.op_table import GRANT


def grant_all(backend: object, task: str, inputs: dict[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Any], Numbers]:
    """The op on a link without radio control: all may send, and the link repairs its errors."""
    return {}, GrantAnswer().numbers()


def asked_slots(question: Mapping[str, Any]) -> Slots:
    """question: the numbers of the op."""
    return Slots.from_bits(bytes.fromhex(str(question["slots"])))


class GrantAnswer(Struct, frozen=True):
    silent: frozenset[int] = frozenset()
    garbled: frozenset[int] = frozenset()

    def numbers(self) -> Numbers:
        return {f"silent{slot}": 1.0 for slot in sorted(self.silent)} | {f"garbled{slot}": 1.0 for slot in sorted(self.garbled)}


class Granting(Struct):
    """A root's record of its questions."""

    asked: Slots | None = None
    """Slots of the question that is not answered yet."""
    garbled: dict[int, Slots] = field(default_factory=dict)
    """round -> slots whose update of it never counts, while its updates may come."""
    denied: bool = False
    """The last answer let no slot send."""
    spoilt: bool = False
    """A garbled update of the open round has come."""

    def open(self, oldest: int) -> None:
        """oldest: the first round whose updates may still come."""
        self.garbled = {number: slots for number, slots in self.garbled.items() if number >= oldest}
        self.denied = self.spoilt = False

    def ask(self, number: int, slots: Slots) -> Run:
        """The op has the tag ("granted", number)."""
        self.asked = slots
        return Run(GRANT, {}, ("granted", number), {"round": number, "slots": slots.bits().hex()})

    def answered(self, number: int, numbers: Numbers) -> Slots:
        """Takes the numbers of the op; returns the slots that may send."""
        granted, self.asked = Slots.of(*(slot for slot in self.asked or () if f"silent{slot}" not in numbers)), None
        self.garbled[number] = Slots.of(*self.garbled.get(number, ()), *(slot for slot in granted if f"garbled{slot}" in numbers))
        self.denied = not granted
        return granted
