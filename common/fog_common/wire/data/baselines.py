"""What a served version of the model `baseline` says about its machines, and the names of its further tensors."""

from __future__ import annotations

from functools import cached_property
from typing import Annotated, Final

from blake3 import blake3
from msgspec import Meta, Struct

from fog_common.wire.text import printable
from fog_common.wire.types import NonNegativeFloat, NonNegativeInt, ShortStr

MACHINE_INPUT: Final = "machine"
"""Optional. A request gives each row's machine by name, and the graph takes its number."""
HISTORY_INPUT: Final = "history"
"""Optional. The features of each row's long window, which are NaN until that has filled."""

MACHINE_OUTPUT: Final = "machine_number"
"""The machine's place in `Baselines.machines`, counted from 1, or 0 if it is not there."""
CAUSE_COLUMNS_OUTPUT: Final = "cause_columns"
CAUSE_VALUES_OUTPUT: Final = "cause_values"
"""For each cause, three pairs of level and spread: their shares of the score, their values, and their usual values."""
IS_LONG_OUTPUT: Final = "is_long_window"
VIEWS_OUTPUT: Final = "views"
"""For the short and the long window: the id of the state that it resembles, its score, and its features.

The id is negative if the machine only rests or changes in that state.
"""
UNWATCHED: Final = -1e99
"""Stands there for a feature that is unknown or not watched, since a model's outputs must be finite."""

UNLEARNED: Final = "/"
"""A name that no machine has. The empty one is that of a table's only machine."""

MAX_QUANTITIES: Final = 128
MAX_LEARNED_MACHINES: Final = 4096
MAX_LONG_ROWS: Final = 1 << 30
MAX_NAME_CHARS: Final = 120

LongRows = Annotated[int, Meta(ge=0, le=MAX_LONG_ROWS)]
"""The length of a long window, or 0 if there is none."""
Columns = Annotated[tuple[Annotated[int, Meta(ge=0, lt=MAX_QUANTITIES)], ...], Meta(max_length=MAX_QUANTITIES)]
MachineName = Annotated[str, Meta(max_length=3 * MAX_NAME_CHARS)]


class LearnedMachine(Struct, frozen=True, omit_defaults=True):
    name: MachineName
    has_own: bool = False
    """Whether it is judged by its own baseline, and not by the fleet's."""
    long_rows: LongRows = 0
    lacks: Columns = ()
    taught_at: NonNegativeFloat = 0.0
    """The time of the latest verdict that it has learned from."""
    learned_count: NonNegativeInt = 0
    """The rows or photos of its learning period so far."""
    finished_period: ShortStr = ""
    """The key of that period, once it has learned all of it."""
    lasting: ShortStr = ""
    """The key of an episode that its period has not learned, because the machine has not come back from it."""
    day_rows: LongRows = 0
    """The rows of a day, or of a seventh of what it was learned from if that is more. With 0 it has no recent baseline."""
    checksum: NonNegativeInt = 0
    """It changes with the machine's states."""


class Baselines(Struct, frozen=True, omit_defaults=True, dict=True):
    machines: Annotated[tuple[LearnedMachine, ...], Meta(max_length=MAX_LEARNED_MACHINES)] = ()
    """It is empty under secure aggregation, which hides them."""
    long_rows: LongRows = 0
    """That of the fleet's baseline."""
    optional: Columns = ()
    """The columns that some machine lacks."""
    conditions: Columns = ()
    """The columns that raise no alarm, and by which the others are judged."""
    day_rows: LongRows = 0
    """Those of the fleet's baseline."""

    @cached_property
    def numbers(self) -> dict[str, int]:
        return {machine.name: number for number, machine in enumerate(self.machines, 1)}

    @cached_property
    def _numbers_by_part(self) -> dict[str, int]:
        """By the first and the last part of a name. A part that several machines share gives 0."""
        numbers: dict[str, int] = {}
        for name, number in self.numbers.items():
            for part in {name.partition("/")[0], name.partition("/")[2], name.rpartition("/")[2]} - {""}:
                numbers[part] = 0 if part in numbers else number
        return numbers

    def number_of(self, name: str) -> int:
        """Return the number of the one machine that a person may mean by this name, or 0."""
        by_part = self._numbers_by_part
        return self.numbers.get(name) or by_part.get(name) or (by_part.get(_id_digest(name), 0) if name else 0)

    def machine(self, number: int) -> LearnedMachine:
        """Return a learned machine, or for 0 what holds for all others."""
        if number:
            return self.machines[number - 1]
        return LearnedMachine(UNLEARNED, False, self.long_rows, self.optional, day_rows=self.day_rows)


class MachinePlace(Struct, frozen=True):
    """Where readings come from. Training and serving derive the same names of machines from it."""

    node: str = ""
    site: str = ""
    source: str = ""
    """It is empty for a table that was not recorded."""
    machine: str = ""
    """The owner's name for the source's one machine."""
    names_machines: bool = False
    """Whether the source's topics name its machines."""
    is_only_source: bool = True

    def name_of(self, series: str) -> str:
        """Return the name under which a series is learned. An id from a message must not leave the node."""
        if self.machine or (self.names_machines and series):
            return _joined(self.site, self.machine or series)
        return _joined(self.node, self.source, _id_digest(series) if series and self.source else series)

    def number_in(self, baselines: Baselines, series: str) -> int:
        """Return the number of a live series, which may also have been learned from a table or before it had a name."""
        names = [self.name_of(series)]
        if own_name := self.machine or series:
            names += [_joined(self.node, own_name), own_name]
        if not series:
            names += [_joined(self.node, self.source), *[self.node] * self.is_only_source]
        return next((baselines.numbers[name] for name in names if name in baselines.numbers), 0)

    def has_learned_ids(self, baselines: Baselines) -> bool:
        prefix = _joined(self.node, self.source, "#")
        return any(name.startswith(prefix) for name in baselines.numbers)


def _joined(*parts: str) -> str:
    return "/".join(printable(part, MAX_NAME_CHARS - 2) for part in parts if part)


def _id_digest(name: str) -> str:
    return f"#{blake3(name.encode(errors='replace')).hexdigest()[:8]}"
