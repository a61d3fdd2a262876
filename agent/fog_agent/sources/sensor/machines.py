"""Finds the field that tells machines apart, where several send the same quantities on one topic. Does no I/O.

A name such as `id` proves nothing, since it may number the messages, a batch of parts, or the quantities. The evidence is
that its values take turns for the same quantities. Until there is some, the source is one machine.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

from fog_agent.sources.sensor.objects import id_kind
from fog_agent.sources.sensor.values import Value, to_number
from fog_common.wire.serving.sources import MAX_MACHINES

MAX_TURN_MESSAGES: Final = 16
"""A value that lasts for more messages in a row may be a recipe or a batch."""
MAX_CANDIDATES: Final = 256


def id_text(value: Value | None) -> str:
    """Return an id as text, or '' if the value cannot be one."""
    if isinstance(value, float):
        return str(int(value)) if value.is_integer() and abs(value) < 1e20 else ""
    return value or ""


@dataclass(slots=True)
class _Turns:
    """The values that one field has had beside the same quantities."""

    latest: str
    arrived_at: float
    messages: int = 1
    earlier: set[str] = field(default_factory=set)
    returns: int = 0

    def show_machines(self, value: str, arrived_at: float) -> bool:
        is_new_message, self.arrived_at = arrived_at != self.arrived_at, arrived_at
        if value == self.latest:
            self.messages += is_new_message
            return False
        if len(self.earlier) >= MAX_MACHINES - 1:  # such as a counter of eight bits
            return False
        self.earlier.add(self.latest)
        self.returns += value in self.earlier and self.messages <= MAX_TURN_MESSAGES
        self.latest, self.messages = value, 1
        return 4 * self.returns >= len(self.earlier)  # random ids come back too, but rarely


class MachineFinder:
    """Follows the readings of one source."""

    def __init__(self) -> None:
        self.path = ""
        """The field with the machine's id, once it is known."""
        self._turns: dict[tuple[str, int], _Turns] = {}
        self._constant_ids: dict[str, str] | None = None
        """The ids that every reading so far has had."""

    def learn(self, fields: Mapping[str, Value], quantities: Collection[str], arrived_at: float) -> None:
        """Take the fields of a reading that have an `id_kind`, and the names of what it has measured."""
        ids = {path: text for path, value in fields.items() if (text := id_text(value)) and _may_be_id(path, text)}
        constant_ids = ids if self._constant_ids is None else self._constant_ids
        self._constant_ids = dict(constant_ids.items() & ids.items())
        if not ids:
            return
        # Devices that measure different things may share a quantity such as `rssi`, and are still one machine.
        layout = hash(frozenset(quantities))
        for path in sorted(ids, key=lambda path: (id_kind(path) != "clear", "name" not in path.lower(), path)):
            if (turns := self._turns.get((path, layout))) is None:
                if len(self._turns) < MAX_CANDIDATES:
                    self._turns[path, layout] = _Turns(ids[path], arrived_at)
                continue
            is_second_device = id_kind(path) == "clear" and constant_ids.get(path, ids[path]) != ids[path]
            if is_second_device or turns.show_machines(ids[path], arrived_at):
                self.path = path
                self._turns.clear()
                return


def _may_be_id(path: str, text: str) -> bool:
    """A field `pump` may hold `P7`, but also a speed, or a state such as `idle`."""
    has_digit = any(map(str.isdigit, text))
    is_word = to_number(text) is None
    return has_digit and is_word if id_kind(path) == "noun" else has_digit or is_word
