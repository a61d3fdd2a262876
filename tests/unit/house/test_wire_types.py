"""No value of another process, of another node's task, or of the journal, is without an alphabet or a range."""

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

LATER: Final = {"Reply.body"}
"""Only from the coordinator: fogctl decodes it as the type that its question names."""


def bare(kind: kinds.Type, place: str, seen: set[type]) -> Iterator[str]:
    """Places of values that may be anything of their kind."""
    match kind:
        case kinds.Metadata():
            if "may be" not in str((kind.extra_json_schema or {}).get("description")):
                yield from bare(kind.type, place, seen)
        case kinds.StructType():
            if kind.cls not in seen:
                seen.add(kind.cls)
                for field in kind.fields:
                    yield from bare(field.type, f"{kind.cls.__name__}.{field.name}", seen)
        case kinds.UnionType():
            for option in kind.types:
                yield from bare(option, place, seen)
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
                yield from bare(item, place, seen)
        case kinds.ListType() | kinds.VarTupleType():
            if kind.max_length is None:
                yield f"{place} (its length)"
            yield from bare(kind.item_type, place, seen)
        case kinds.DictType():
            if kind.max_length is None:
                yield f"{place} (its length)"
            if not isinstance(kind.value_type, kinds.AnyType):  # a section of a file: fog_common.config checks it
                yield from bare(kind.key_type, f"{place} (its keys)", seen)
                yield from bare(kind.value_type, place, seen)
        case kinds.AnyType():
            yield place


MESSAGES: Final = [message for name in METHODS for message in METHODS[name].messages]


@pytest.mark.parametrize(
    "root", [ControlMessage, Job, NodeRow, ClosedRound, LogLine, WorkerCountersRow, *MESSAGES], ids=str
)
def test_every_value_has_an_alphabet_or_a_range(root: Any) -> None:
    found = set(bare(kinds.type_info(root), "", set())) - LATER
    assert not found, f"{', '.join(sorted(found))}: use a type of fog_common.wire.types"


def test_the_walk_finds_what_it_looks_for() -> None:
    class Open(Struct):
        number: int
        ratio: float
        name: str
        parts: tuple[bytes, ...]
        inner: dict[str, int]

    found = set(bare(msgspec.inspect.type_info(Open), "", set()))
    assert {
        "Open.number",
        "Open.ratio",
        "Open.name",
        "Open.parts",
        "Open.parts (its length)",
        "Open.inner (its keys)",
    } <= found
