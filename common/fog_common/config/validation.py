"""Mismatch between builtins and a type, in words for a person."""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

import msgspec.inspect as kinds
from msgspec.structs import replace

from fog_common.urls import without_password

Path = tuple[str | int, ...]
"""Place of a value: mapping keys and list indices from the root."""
_SECRET = re.compile("password|secret")
"""In the names of keys whose values no error shows."""
_SWITCHES = {"on": True, "yes": True, "off": False, "no": False}


def problems(value: Any, type: Any, path: Path = ()) -> Iterator[tuple[Path, str]]:
    """(place, text) of each part of a value of builtins that does not fit the type, in the order of the file.

    path: place of the value itself. A value without problems may still fail to construct, e.g. in a __post_init__.
    """
    return _problems(value, _kind(type), path)


def sections(value: Any, type: Any, path: Path = ()) -> Iterator[tuple[Path, str, dict[str, Any]]]:
    """(place, full name of the struct, mapping) of each mapping that stands for a struct. The caller may change one before it is entered."""
    return _sections(value, _kind(type), path)


def respelt(value: Any, type: Any, written: Mapping[Path, str], path: Path = ()) -> Any:
    """A copy of the value in which `on`, `off`, `yes` and `no` are booleans, numbers are text, and numbers in quotes are numbers,
    wherever the type takes only that.

    written: place -> the text of each number in the file, since 1.10 is another name than 1.1.
    """
    return _respelt(value, _kind(type), written, path)


def suggest(found: str, allowed: list[str], what: str = "key") -> str:
    """'unknown key, did you mean 'rounds'? allowed: …' in one line, for a name that is not allowed."""
    close = difflib.get_close_matches(found, allowed, n=1, cutoff=0.6)
    hint = f", did you mean {close[0]!r}?" if close else "; "
    return f"unknown {what}{hint}{' ' if close else ''}allowed: {', '.join(sorted(allowed)) or 'none'}"


def describe(type: Any) -> str:
    """The values that a type allows, in plain words: 'an integer ≥ 1'."""
    return _words(_kind(type))


@cache
def _kind(type: Any) -> kinds.Type:
    """msgspec reads a type's annotations anew at every call, which takes longer than the check of a value."""
    return kinds.type_info(type)


def _problems(value: Any, kind: kinds.Type, path: Path) -> Iterator[tuple[Path, str]]:
    match kind:
        case kinds.StructType(array_like=False, tag_field=None):
            if not isinstance(value, Mapping):
                yield path, f"expected {_words(kind)}, got {_got(path, value)}"
                return
            fields = {entry.encode_name: entry for entry in kind.fields}
            for key, item in value.items():
                if key in fields:
                    yield from _problems(item, fields[key].type, (*path, key))
                elif kind.forbid_unknown_fields:
                    yield (*path, str(key)), suggest(str(key), list(fields))
            for name, entry in fields.items():
                if entry.required and name not in value:
                    yield path, f"key {name!r} is missing; expected {_words(entry.type)}"
        case kinds.DictType():
            if not isinstance(value, Mapping):
                yield path, f"expected {_words(kind)}, got {_got(path, value)}"
                return
            for key, item in value.items():
                if not _fits(key, kind.key_type):
                    yield (*path, str(key)), f"as a key, expected {_words(kind.key_type)}"
                yield from _problems(item, kind.value_type, (*path, str(key)))
        case kinds.ListType() | kinds.VarTupleType() | kinds.SetType() | kinds.FrozenSetType():
            size = len(value) if isinstance(value, list | tuple) else -1
            if size < (kind.min_length or 0) or (kind.max_length is not None and size > kind.max_length):
                yield path, f"expected {_words(kind)}, got {_got(path, value)}"
                return
            for index, item in enumerate(value):
                yield from _problems(item, kind.item_type, (*path, index))
        case kinds.UnionType() if tagged := _tagged(kind):
            yield from _of_tagged(value, tagged, path)
        case kinds.UnionType():
            tries = [list(_problems(value, option, path)) for option in kind.types]
            if all(tries):
                # the right kind of value, with a problem inside or a key missing
                deep = [tried for tried in tries if tried[0][0] != path or tried[0][1].startswith("key ")]
                yield from deep[0] if len(deep) == 1 else [(path, f"expected {_words(kind)}, got {_got(path, value)}")]
        case kinds.AnyType():
            yield from _not_finite(value, path)
        case kinds.Metadata() if not isinstance(kind.type, kinds.StrType | kinds.IntType | kinds.FloatType):
            yield from _problems(value, kind.type, path)
        case _:
            if not _fits(value, kind):
                yield path, f"expected {_words(kind)}, got {_got(path, value)}"


def _respelt(value: Any, kind: kinds.Type, written: Mapping[Path, str], path: Path) -> Any:
    match kind, value:
        case kinds.BoolType(), str():
            return _SWITCHES.get(value.lower(), value)
        case kinds.IntType() | kinds.FloatType(), str() if path in written:
            return int(value) if value.lstrip("+-").isdecimal() else float(value)
        case kinds.StrType(), int() | float():
            return written.get(path, value)
        case kinds.StructType(), dict() if kind.tag_field is None or value.get(kind.tag_field) == kind.tag:
            fields = {entry.encode_name: entry.type for entry in kind.fields}
            return {key: _respelt(item, fields[key], written, (*path, key)) if key in fields else item for key, item in value.items()}
        case kinds.DictType(), dict():
            return {key: _respelt(item, kind.value_type, written, (*path, str(key))) for key, item in value.items()}
        case kinds.CollectionType(), list() | tuple():
            return [_respelt(item, kind.item_type, written, (*path, index)) for index, item in enumerate(value)]
        case kinds.UnionType(), _ if any(_problems(value, kind, path)):
            if isinstance(value, int | float) and any(isinstance(option, kinds.IntType | kinds.FloatType) for option in kind.types):
                return value  # a number out of range
            return next((other for option in kind.types if (other := _respelt(value, option, written, path)) != value), value)
        case kinds.Metadata(), _:
            return _respelt(value, kind.type, written, path)
        case _:
            return value


def _sections(value: Any, kind: kinds.Type, path: Path) -> Iterator[tuple[Path, str, dict[str, Any]]]:
    match kind, value:
        case kinds.StructType(), dict() if kind.tag_field is None or value.get(kind.tag_field) == kind.tag:
            yield path, f"{kind.cls.__module__}.{kind.cls.__qualname__}", value
            for entry in kind.fields:
                yield from _sections(value.get(entry.encode_name), entry.type, (*path, entry.encode_name))
        case kinds.DictType(), dict():
            for key, item in value.items():
                yield from _sections(item, kind.value_type, (*path, str(key)))
        case kinds.CollectionType(), list() | tuple():
            for index, item in enumerate(value):
                yield from _sections(item, kind.item_type, (*path, index))
        case kinds.UnionType(), _:
            for option in kind.types:
                yield from _sections(value, option, path)
        case kinds.Metadata(), _:
            yield from _sections(value, kind.type, path)
        case _:
            pass


def _tagged(kind: kinds.UnionType) -> dict[str, kinds.StructType]:
    """The union's structs by their tags; none if it has other types too."""
    tagged = {option.tag: option for option in kind.types if isinstance(option, kinds.StructType) and isinstance(option.tag, str)}
    return tagged if len(tagged) == len(kind.types) else {}


def _of_tagged(value: Any, tagged: dict[str, kinds.StructType], path: Path) -> Iterator[tuple[Path, str]]:
    key = str(next(iter(tagged.values())).tag_field)
    if not isinstance(value, Mapping):
        yield path, f"expected a mapping with the key {key!r}, got {_got(path, value)}"
        return
    rest = dict(value)
    tag = rest.pop(key, None)
    if tag is None:
        yield path, f"key {key!r} is missing; expected one of {', '.join(sorted(tagged))}"
    elif not isinstance(tag, str) or tag not in tagged:
        yield (*path, key), suggest(str(tag), list(tagged), key)
    else:
        yield from _problems(rest, replace(tagged[tag], tag_field=None), path)


def _not_finite(value: Any, path: Path) -> Iterator[tuple[Path, str]]:
    if isinstance(value, float) and not math.isfinite(value):
        yield path, f"expected a finite number, got {value}"
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _not_finite(item, (*path, str(key)))
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            yield from _not_finite(item, (*path, index))


def _fits(value: Any, kind: kinds.Type) -> bool:
    match kind:
        case kinds.IntType():
            return isinstance(value, int) and not isinstance(value, bool) and _within(value, kind)
        case kinds.FloatType():
            return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value) and _within(value, kind)
        case kinds.BoolType():
            return isinstance(value, bool)
        case kinds.NoneType():
            return value is None
        case kinds.LiteralType():
            return any(value == option and type(value) is type(option) for option in kind.values)
        case kinds.StrType():
            if not isinstance(value, str) or len(value) < (kind.min_length or 0) or (kind.max_length is not None and len(value) > kind.max_length):
                return False
            return kind.pattern is None or re.search(kind.pattern, value) is not None
        case kinds.Metadata():
            return _fits(value, kind.type)
        case _:
            return True  # msgspec.convert checks it


def _within(value: float, kind: kinds.IntType | kinds.FloatType) -> bool:
    above = (kind.gt is None or value > kind.gt) and (kind.ge is None or value >= kind.ge)
    below = (kind.lt is None or value < kind.lt) and (kind.le is None or value <= kind.le)
    return above and below and (kind.multiple_of is None or value % kind.multiple_of == 0)


def _words(kind: kinds.Type) -> str:
    """A type in plain words, with its range."""
    match kind:
        case kinds.IntType() | kinds.FloatType():
            name = "an integer" if isinstance(kind, kinds.IntType) else "a number"
            bounds = [(">", kind.gt), ("≥", kind.ge), ("<", kind.lt), ("≤", kind.le)]
            return " ".join([name, " and ".join(f"{sign} {bound}" for sign, bound in bounds if bound is not None)]).strip()
        case kinds.BoolType():
            return "true or false"
        case kinds.NoneType():
            return "null"
        case kinds.LiteralType(values=[only]):
            return str(only)
        case kinds.LiteralType():
            return f"one of {', '.join(str(option) for option in kind.values)}"
        case kinds.StrType():
            if kind.pattern is not None:
                return (
                    "1 to 32 of a-z, 0-9 and '-', beginning with a letter or digit"
                    if "a-z0-9-]{0,31}" in kind.pattern
                    else f"text like {kind.pattern}"
                )
            return "text that is not empty" if kind.min_length else "text"
        case kinds.ListType() | kinds.VarTupleType() | kinds.SetType() | kinds.FrozenSetType():
            items = _words(kind.item_type)
            inner = "values" if items == "a value" else f"({items})"
            return f"a list of {kind.min_length} or more {inner}" if kind.min_length else f"a list of {inner}"
        case kinds.StructType() | kinds.DictType():
            return "a mapping (key: value)"
        case kinds.UnionType():
            return " or ".join(dict.fromkeys(_words(option) for option in kind.types))
        case kinds.Metadata():
            description = (kind.extra_json_schema or {}).get("description")
            return str(description) if description else _words(kind.type)
        case _:
            return "a value"


def _got(path: Path, value: Any) -> str:
    """A wrong value as an error shows it: never one that is a secret, because errors end in logs."""
    name = next((part for part in reversed(path) if isinstance(part, str)), "")
    if isinstance(value, str) and (name == "broker" or "://" in value):
        value = without_password(value)
    return "a value that is not shown; put it in quotes" if _SECRET.search(name) and value is not None else shown(value)


def shown(value: Any) -> str:
    """A value as an error shows it: at most 60 characters on one line."""
    if isinstance(value, Mapping):
        return "a mapping"
    if isinstance(value, list | tuple):
        return f"a list of {len(value)}" if value else "an empty list"
    if value is None or isinstance(value, bool):
        return {None: "nothing", True: "true", False: "false"}[value]
    text = repr(value) if isinstance(value, str) else str(value)
    return text if len(text) <= 60 else f"{text[:57]}…"
