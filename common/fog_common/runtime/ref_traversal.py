"""Finds and replaces the refs in nested data, such as a message or the state of a job's server or trainer.

The runtime needs this to checkpoint, send and garbage-collect the values behind the refs.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from types import EllipsisType, UnionType
from typing import Annotated, Any, Literal, TypeVar, Union, get_args, get_origin

import msgspec
from msgspec import Struct

from fog_common.runtime.machine import Blob, Handle, Peer, Ref, RoundRecord, Waiting
from fog_common.wire.control.slots import Slots
from fog_common.wire.facts import NodeLink

T = TypeVar("T")


_REF_FREE_TYPES = frozenset({int, float, str, bytes, bool, type(None), Slots, Peer, NodeLink, RoundRecord, Waiting})
"""Types that cannot hold refs, and so need not be searched. They make up most of the data that is traversed."""


def _holds_refs(annotation: Any) -> bool:
    """Whether a value of this type may hold a ref."""
    origin = get_origin(annotation)
    type_args = get_args(annotation)
    if origin is Annotated:
        return _holds_refs(type_args[0])
    if origin in (Union, UnionType, list, tuple, dict):
        return any(_holds_refs(arg) for arg in type_args if not isinstance(arg, EllipsisType))
    return origin is not Literal and annotation not in _REF_FREE_TYPES


@cache
def _ref_fields(kind: type) -> tuple[str, ...]:
    """Return the fields of a struct whose declared types may hold refs. Any other class has none."""
    if not issubclass(kind, Struct) or kind in _REF_FREE_TYPES:
        return ()
    try:
        return tuple(field.name for field in msgspec.structs.fields(kind) if _holds_refs(field.type))
    except NameError:  # an annotation names a type imported under TYPE_CHECKING, so search all fields
        return kind.__struct_fields__


def refs_in(value: Any) -> list[Ref]:
    """Return every `Blob` and `Handle` that is reachable from a struct, dict, list or tuple."""
    refs = []
    stack = [value]
    while stack:
        part = stack.pop()
        kind: type = type(part)
        if kind in _REF_FREE_TYPES:
            continue
        if kind is Blob or kind is Handle:
            refs.append(part)
        elif kind is list or kind is tuple:
            stack += part
        elif kind is dict:
            stack += part.values()
        else:
            for name in _ref_fields(kind):
                stack.append(getattr(part, name))
    return refs


def map_refs(value: T, change: Callable[[Ref], Ref]) -> T:
    """Return a copy of `value` with every ref replaced by `change(ref)`. Unchanged parts are shared, not copied."""
    result: Any = value
    kind: type = type(value)
    if kind in _REF_FREE_TYPES:
        return value
    if kind is Blob or kind is Handle:
        result = change(result)
    elif kind is list or kind is tuple:
        parts = [item if type(item) in _REF_FREE_TYPES else map_refs(item, change) for item in result]
        if any(new is not old for new, old in zip(parts, result, strict=True)):
            result = parts if kind is list else tuple(parts)
    elif kind is dict:
        items = {key: item if type(item) in _REF_FREE_TYPES else map_refs(item, change) for key, item in result.items()}
        if any(items[key] is not old for key, old in result.items()):
            result = items
    else:
        changed = {}
        for name in _ref_fields(kind):
            old = getattr(value, name)
            if type(old) in _REF_FREE_TYPES:
                continue
            if (new := map_refs(old, change)) is not old:
                changed[name] = new
        if changed:
            result = msgspec.structs.replace(result, **changed)
    return result  # type: ignore[no-any-return]
