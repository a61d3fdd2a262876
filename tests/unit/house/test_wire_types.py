"""Every value from another process, another node or the journal is constrained by a pattern, a range or a length."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import msgspec
import msgspec.inspect as kinds
import pytest
from msgspec import Struct

from fog_common.wire.control.messages import ControlMessage
from fog_coordinator.state.counters import WorkerCountersRow
from fog_coordinator.state.jobs.history import ClosedRound, LogLine
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import NodeRow
from fog_learning.core.registry import METHODS

DECODED_LATER: Final = {"Reply.body"}
"""Comes only from the coordinator, and fogctl decodes it as the reply type of its request."""


def unconstrained(kind: kinds.Type, place: str, seen: set[type]) -> Iterator[str]:
    """Yield the fields whose values are not constrained."""
    match kind:
        case kinds.Metadata():
            if "may be" not in str((kind.extra_json_schema or {}).get("description")):
                yield from unconstrained(kind.type, place, seen)
        case kinds.StructType():
            if kind.cls not in seen:
                seen.add(kind.cls)
                for field in kind.fields:
                    yield from unconstrained(field.type, f"{kind.cls.__name__}.{field.name}", seen)
        case kinds.UnionType():
            for option in kind.types:
                yield from unconstrained(option, place, seen)
        case kinds.IntType() | kinds.FloatType():
            if (kind.ge is None and kind.gt is None) or (kind.le is None and kind.lt is None):
                yield place
        case kinds.StrType():
            if kind.max_length is None and kind.pattern is None:
                yield place
        case kinds.BytesType():
            if kind.max_length is None:
                yield place
        case kinds.TupleType():
            for item in kind.item_types:
                yield from unconstrained(item, place, seen)
        case kinds.ListType() | kinds.VarTupleType():
            if kind.max_length is None:
                yield f"{place} (its length)"
            yield from unconstrained(kind.item_type, place, seen)
        case kinds.DictType():
            if kind.max_length is None:
                yield f"{place} (its length)"
            if not isinstance(kind.value_type, kinds.AnyType):  # a section of a file: fog_common.config checks it
                yield from unconstrained(kind.key_type, f"{place} (its keys)", seen)
                yield from unconstrained(kind.value_type, place, seen)
        case kinds.AnyType():
            yield place


MESSAGES: Final = [message for name in METHODS for message in METHODS[name].messages]


@pytest.mark.parametrize(
    "root", [ControlMessage, Job, NodeRow, ClosedRound, LogLine, WorkerCountersRow, *MESSAGES], ids=str
)
def test_every_wire_value_has_a_pattern_range_or_length_limit(root: Any) -> None:
    found = set(unconstrained(kinds.type_info(root), "", set())) - DECODED_LATER
    assert not found, f"{', '.join(sorted(found))}: use a type of fog_common.wire.types"


def test_the_checker_finds_unconstrained_fields() -> None:
    class Open(Struct):
        number: int
        ratio: float
        name: str
        parts: tuple[bytes, ...]
        inner: dict[str, int]

    found = set(unconstrained(msgspec.inspect.type_info(Open), "", set()))
    assert {
        "Open.number",
        "Open.ratio",
        "Open.name",
        "Open.parts",
        "Open.parts (its length)",
        "Open.inner (its keys)",
    } <= found
