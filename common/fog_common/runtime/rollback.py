"""The way back to the state before a step that failed: a copy of a machine's state, and the events that came since. Pure.

A machine is a function of its state and its events, so the same events lead to the same state again. The copy is renewed after as many events
as its size is worth: the cost per event does not grow with the state. It is renewed earlier if the messages among the events are long: they come
from other nodes, and stay in memory until then.
"""

from __future__ import annotations

from typing import Final

import msgspec

from fog_common.runtime.checkpoints import decoder_of
from fog_common.runtime.machine import Delivered, Event, Machine, Ran
from fog_common.runtime.requests import Requested

LEAST: Final = 2
"""Events between two copies, at least."""
BYTES_PER_EVENT: Final = 256
"""Bytes of a copy that one more event is worth."""
MESSAGE_BYTES: Final = 4 << 20
"""Of messages between two copies, at most, or as many as the copy has."""
_encoder = msgspec.msgpack.Encoder()


class Rollback:
    def __init__(self, machine: Machine) -> None:
        self._kind = type(machine)
        self._copy(machine)

    def _copy(self, machine: Machine) -> None:
        self._state = _encoder.encode(machine)
        self._events: list[tuple[Event, float]] = []
        self._most = max(LEAST, len(self._state) // BYTES_PER_EVENT)
        self._room = max(MESSAGE_BYTES, len(self._state))

    def took(self, machine: Machine, event: Event, now: float) -> None:
        """The machine has made a step without an error. now: job time of the step."""
        self._events.append((event, now))
        if isinstance(event, (Delivered, Requested)):
            self._room -= len(_encoder.encode(event.message))
        elif isinstance(event, Ran) and event.result is not None:
            self._room -= len(_encoder.encode(event.result))
        if len(self._events) >= self._most or self._room < 0:
            self._copy(machine)

    def machine(self) -> Machine:
        """The machine as it was after the last step that it took."""
        machine: Machine = decoder_of(self._kind).decode(self._state)
        for event, now in self._events:
            machine.step(event, now)
        return machine
