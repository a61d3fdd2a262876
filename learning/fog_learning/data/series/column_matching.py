"""Finds a model's columns among the quantities of a sensor or a log, which may spell them differently, or put
the machine before them.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from fog_common.wire.data.name_words import split_words, suggests_measurement
from fog_common.wire.data.recorded_tables import recorded_name

_ENTITY_DOMAINS: Final = ("sensor", "binary_sensor", "switch", "number", "input_number", "input_boolean")
"""The first parts of Home Assistant's names for things that have one value."""
_UNIT: Final = re.compile(r"\s*[(\[][^()\[\]]*[)\]]$")
_FACET: Final = re.compile(r"(?i)[xyz]|l\d|pv|sp|op|cv|min|max|mean|avg|rms|val(ue)?|state|in|out")
"""The end of a tag that names a side of one quantity, and not a quantity of a machine."""
_EXACT, _RESPELLED, _SAME_ENDING = range(3)


class ColumnMatcher:
    """Finds the quantity for each of a model's columns, among the names that have arrived so far.

    The same name is best, then another spelling of it, then a name with the same ending. A column stays without a
    quantity if two fit equally well, or if its quantity fits another column as well. Endings count only as long as no
    column has a name that the sensor uses itself, since such a model was trained on the sensor's own names.

    Args:
        columns: The names of the model's columns.
        renamed: The names that the node's owner has given, which say nothing about the sensor's own.
    """

    def __init__(self, columns: Sequence[str], renamed: Collection[str] = ()) -> None:
        self.columns_by_name: dict[str, str] = {}
        self._renamed = renamed
        self._columns = set(columns)
        self._by_spelling: dict[str, list[str]] = {}
        self._by_ending: dict[str, list[str]] = {}
        for column in columns:
            self._by_spelling.setdefault(_spelling(column), []).append(column)
            for ending in _endings(column) | _entity_endings(column):
                self._by_ending.setdefault(ending, []).append(column)
        self._candidates: dict[str, dict[str, int]] = {column: {} for column in columns}
        self._seen: set[str] = set()

    def learn(self, names: Iterable[str]) -> bool:
        """Consider these names too. Return whether a column has lost the quantity that it had."""
        if self._seen.issuperset(names):
            return False
        if len(self._seen) > 20_000:
            self._seen.clear()
        has_candidates = [self._add_candidate(name) for name in names if name not in self._seen]
        if not any(has_candidates):
            return False
        before = self.columns_by_name
        self.columns_by_name = self._match()
        return not before.items() <= self.columns_by_name.items()

    def _add_candidate(self, name: str) -> bool:
        self._seen.add(name)
        domain, _, entity = name.partition(".")
        ranks = dict.fromkeys(
            self._by_ending.get(_spelling(entity if domain in _ENTITY_DOMAINS else name), ()), _SAME_ENDING
        )
        for ending in _endings(name):
            ranks |= dict.fromkeys(self._by_spelling.get(ending, ()), _SAME_ENDING)
        ranks |= dict.fromkeys(self._by_spelling.get(_spelling(name), ()), _RESPELLED)
        if exact := next((each for each in (name, recorded_name(name)) if each in self._columns), None):
            ranks = {exact: _EXACT if exact == name else _RESPELLED}
        for column, rank in ranks.items():
            if rank == _EXACT or len(self._candidates[column]) < 64:
                self._candidates[column][name] = rank
        return bool(ranks)

    def _match(self) -> dict[str, str]:
        matched: dict[str, str] = {}
        undecided = dict(self._candidates)
        for rank in (_EXACT, _RESPELLED, _SAME_ENDING):
            if rank == _SAME_ENDING and any(name in self._columns and name not in self._renamed for name in matched):
                break
            claims: dict[str, list[str | None]] = {}
            for column, candidates in list(undecided.items()):
                names = [name for name, fit in candidates.items() if fit == rank and name not in matched]
                for name in names:
                    claims.setdefault(name, []).append(column if len(names) == 1 else None)
                if names:
                    del undecided[column]
            matched |= {name: claim[0] for name, claim in claims.items() if len(claim) == 1 and claim[0]}
        return matched


def _parts(name: str) -> list[str]:
    """Split a name at its dots, without case, punctuation, a unit in brackets or a last part that says nothing."""
    parts = [re.sub(r"[\W_]+", "", part) for part in re.split(r"[./]", _UNIT.sub("", name).casefold())]
    return parts[:-1] if len(parts) > 1 and parts[-1] in ("value", "state") else parts


def _spelling(name: str) -> str:
    return "".join(_parts(name)) or name


def _endings(name: str) -> set[str]:
    parts = _parts(name)
    return {"".join(parts[start:]) for start in range(1, len(parts))}


def _entity_endings(column: str) -> set[str]:
    """Return the endings of a name such as `sensor.pump_1_flow`, in which Home Assistant puts the device first."""
    domain, _, entity = column.partition(".")
    return _endings(entity.replace("_", ".")) if domain in _ENTITY_DOMAINS else set()


def are_numbered(names: Iterable[str]) -> bool:
    """Whether names differ only in a number or in a last letter, as `pump-1` and `pump-2` do."""
    return len({re.sub(r"\d+|\b\w$", "", split_words(name)) for name in names}) == 1


def split_tags(tags: Collection[str], is_wide: bool = False) -> dict[str, tuple[str, str]]:
    """Return the machine and the quantity of tags such as `pump-1.Current`, or {} unless machines share quantities.

    Columns such as `in.heat` and `out.heat` often are of one machine, so a wide table needs numbered ones throughout.
    """
    for separator in (r"[./\\:]+", r"[./\\:_ ]+")[: 1 if is_wide else 2]:
        for depth in range(8, 0, -1):
            pairs = {tag: _split_at(tag, separator, depth) for tag in tags}
            counts = Counter(quantity for machine, quantity in pairs.values() if machine)
            shared = [pair for pair in pairs.values() if pair[0] and counts[pair[1]] > 1]
            machines, quantities = {pair[0] for pair in shared}, {pair[1] for pair in shared}
            if (
                (len(shared) == len(tags) if is_wide else 2 * len(shared) > len(tags))
                and len(quantities) > 1
                and not any(map(_FACET.fullmatch, quantities))
                and not any(_names_measurement(re.split(separator, name)[-1]) for name in machines)
                and (are_numbered(machines) or not (is_wide or "_" in separator))
            ):
                return pairs
    return {}


def _names_measurement(name: str) -> bool:
    return len(name) > 3 and suggests_measurement(split_words(name))  # P1 may as well be a pump


def _split_at(tag: str, separator: str, depth: int) -> tuple[str, str]:
    cuts = [*re.finditer(separator, tag)]
    return (tag[: cuts[depth - 1].start()], tag[cuts[depth - 1].end() :]) if len(cuts) >= depth else ("", tag)


def split_tag(tag: str, quantities: Iterable[str]) -> tuple[str, str]:
    """Return the machine and the quantity of a tag, for a model that knows these quantities."""
    for quantity in sorted(quantities, key=len, reverse=True):
        machine = tag.removesuffix(quantity).rstrip("./\\:_ ")
        if tag == quantity or (tag.endswith(quantity) and machine + quantity != tag):
            return machine, quantity
    return "", tag
