"""Checks the plain data read from a configuration or job file against a type, such as a msgspec struct.

Each mismatch is described in words that a user can act on. The functions walk the value together with msgspec's
description of the type (`msgspec.inspect`).
"""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

import msgspec.inspect as kinds
from msgspec.structs import replace

from fog_common.config.passwords import hide_passwords
from fog_common.urls import without_password

KeyPath = tuple[str | int, ...]
"""The location of a value, as the mapping keys and list indices that lead to it from the root."""
_SECRET_KEY_PATTERN = re.compile("password|secret")
"""Matches the names of keys whose values must never appear in an error."""
_BOOLEAN_WORDS = {"on": True, "yes": True, "off": False, "no": False}


def find_problems(value: Any, type: Any, path: KeyPath = ()) -> Iterator[tuple[KeyPath, str]]:
    """Yield (path, message) for each part of a value that does not fit the type, in the order of the file.

    `path` is the location of the value itself. A value without problems may still fail to construct, for example in a
    `__post_init__`.
    """
    return _find_problems(value, _type_info(type), path)


def coerce_scalars(value: Any, type: Any, number_literals: Mapping[KeyPath, str], path: KeyPath = ()) -> Any:
    """Return a copy of the value in which scalars are converted wherever the type accepts only one kind.

    `on`, `off`, `yes` and `no` become booleans, numbers become text, and quoted numbers become numbers.
    `number_literals` holds each number, quoted or not, as it was written, because 1.10 and 1.1 are different names.
    """
    return _coerce_scalars(value, _type_info(type), number_literals, path)


def unknown_name_message(name: str, allowed: list[str], noun: str = "key") -> str:
    """Return a line such as "unknown key, did you mean 'rounds'? allowed: …" for a name that is not allowed."""
    close_matches = difflib.get_close_matches(name, allowed, n=1, cutoff=0.6)
    hint = f", did you mean {close_matches[0]!r}? " if close_matches else "; "
    return f"unknown {noun}{hint}allowed: {', '.join(sorted(allowed)) or 'none'}"


def describe_type(type: Any) -> str:
    """Describe the values that a type allows in plain words, such as 'an integer ≥ 1'."""
    return _describe_type_info(_type_info(type))


@cache
def _type_info(type: Any) -> kinds.Type:
    """Return msgspec's description of a type. It is cached, because building it takes longer than checking a value."""
    return kinds.type_info(type)


def _find_problems(value: Any, type_info: kinds.Type, path: KeyPath) -> Iterator[tuple[KeyPath, str]]:
    match type_info:
        case kinds.StructType(array_like=False, tag_field=None):
            if not isinstance(value, Mapping):
                yield path, _mismatch_message(value, type_info, path)
                return
            fields = {field.encode_name: field for field in type_info.fields}
            for key, item in value.items():
                if key in fields:
                    yield from _find_problems(item, fields[key].type, (*path, key))
                elif key == "password" and "password_file" in fields:
                    yield (*path, key), "put the password in a file of its own, and name that in `password_file`"
                elif type_info.forbid_unknown_fields:
                    yield (*path, str(key)), unknown_name_message(str(key), list(fields))
            for name, field in fields.items():
                if field.required and name not in value:
                    yield path, f"key {name!r} is missing; expected {_describe_type_info(field.type)}"
        case kinds.DictType():
            if not isinstance(value, Mapping):
                yield path, _mismatch_message(value, type_info, path)
                return
            for key, item in value.items():
                if not _matches_type(key, type_info.key_type):
                    yield (*path, str(key)), f"as a key, expected {_describe_type_info(type_info.key_type)}"
                yield from _find_problems(item, type_info.value_type, (*path, str(key)))
        case kinds.ListType() | kinds.VarTupleType() | kinds.SetType() | kinds.FrozenSetType():
            size = len(value) if isinstance(value, list | tuple) else -1  # anything but a list fails the next check
            if size < (type_info.min_length or 0) or (type_info.max_length is not None and size > type_info.max_length):
                yield path, _mismatch_message(value, type_info, path)
                return
            for index, item in enumerate(value):
                yield from _find_problems(item, type_info.item_type, (*path, index))
        case kinds.TupleType():
            if not isinstance(value, list | tuple) or len(value) != len(type_info.item_types):
                yield path, _mismatch_message(value, type_info, path)
                return
            for index, (item, item_type) in enumerate(zip(value, type_info.item_types, strict=True)):
                yield from _find_problems(item, item_type, (*path, index))
        case kinds.UnionType() if structs_by_tag := _structs_by_tag(type_info):
            yield from _tagged_union_problems(value, structs_by_tag, path)
        case kinds.UnionType():
            problems_by_option = [list(_find_problems(value, option, path)) for option in type_info.types]
            if all(problems_by_option):
                # No member of the union fits. If just one comes close, its problems say more than the union's would.
                nested_problems = [
                    problems for problems in problems_by_option if _has_right_outer_shape(problems, path)
                ]
                if len(nested_problems) == 1:
                    yield from nested_problems[0]
                else:
                    yield path, _mismatch_message(value, type_info, path)
        case kinds.AnyType():
            yield from _non_finite_problems(value, path)
        case kinds.Metadata() if not isinstance(type_info.type, kinds.StrType | kinds.IntType | kinds.FloatType):
            yield from _find_problems(value, type_info.type, path)
        case _:
            if not _matches_type(value, type_info):
                yield path, _mismatch_message(value, type_info, path)


def _mismatch_message(value: Any, type_info: kinds.Type, path: KeyPath) -> str:
    message = f"expected {_describe_type_info(type_info)}, got {_format_redacted_value(path, value)}"
    if isinstance(type_info, kinds.StructType) and isinstance(value, str):
        scheme = value.partition("://")[0]
        text_keys = [field.encode_name for field in type_info.fields if isinstance(field.type, kinds.StrType)]
        if "://" in value and scheme in text_keys:  # an address stands in place of the section that has a key for it
            return f'{message}; write {{{scheme}: "ADDRESS"}}'
    return message


def _has_right_outer_shape(problems: list[tuple[KeyPath, str]], path: KeyPath) -> bool:
    """Whether the first problem of the value at `path` lies deeper down, or is only a missing key."""
    problem_path, message = problems[0]
    return problem_path != path or message.startswith("key ")


def _coerce_scalars(value: Any, type_info: kinds.Type, number_literals: Mapping[KeyPath, str], path: KeyPath) -> Any:
    match type_info, value:
        case kinds.BoolType(), str():
            return _BOOLEAN_WORDS.get(value.lower(), value)
        case kinds.IntType() | kinds.FloatType(), str() if path in number_literals:
            return int(value) if value.lstrip("+-").isdecimal() else float(value)
        case kinds.StrType(), int() | float():
            return number_literals.get(path, value)
        case kinds.StructType(), dict() if (
            type_info.tag_field is None or value.get(type_info.tag_field) == type_info.tag
        ):
            fields = {field.encode_name: field.type for field in type_info.fields}
            return {
                key: _coerce_scalars(item, fields[key], number_literals, (*path, key)) if key in fields else item
                for key, item in value.items()
            }
        case kinds.DictType(), dict():
            return {
                key: _coerce_scalars(item, type_info.value_type, number_literals, (*path, str(key)))
                for key, item in value.items()
            }
        case kinds.CollectionType(), list() | tuple():
            return [
                _coerce_scalars(item, type_info.item_type, number_literals, (*path, index))
                for index, item in enumerate(value)
            ]
        case kinds.TupleType(), list() | tuple() if len(value) == len(type_info.item_types):
            return [
                _coerce_scalars(item, item_type, number_literals, (*path, index))
                for index, (item, item_type) in enumerate(zip(value, type_info.item_types, strict=True))
            ]
        case kinds.UnionType(), _ if any(_find_problems(value, type_info, path)):
            if isinstance(value, int | float) and any(
                isinstance(option, kinds.IntType | kinds.FloatType) for option in type_info.types
            ):
                return value  # a number that is out of range must not be accepted as text instead
            for option in type_info.types:
                coerced = _coerce_scalars(value, option, number_literals, path)
                if coerced != value:
                    return coerced
            return value
        case kinds.Metadata(), _:
            return _coerce_scalars(value, type_info.type, number_literals, path)
        case _:
            return value


def _structs_by_tag(type_info: kinds.UnionType) -> dict[str, kinds.StructType]:
    """Return the union's structs by tag, or an empty dict unless all its members are tagged structs."""
    structs_by_tag = {
        option.tag: option
        for option in type_info.types
        if isinstance(option, kinds.StructType) and isinstance(option.tag, str)
    }
    return structs_by_tag if len(structs_by_tag) == len(type_info.types) else {}


def _tagged_union_problems(
    value: Any, structs_by_tag: dict[str, kinds.StructType], path: KeyPath
) -> Iterator[tuple[KeyPath, str]]:
    tag_field = str(next(iter(structs_by_tag.values())).tag_field)
    if not isinstance(value, Mapping):
        yield path, f"expected a mapping with the key {tag_field!r}, got {_format_redacted_value(path, value)}"
        return
    rest = dict(value)
    tag = rest.pop(tag_field, None)
    if tag is None:
        yield path, f"key {tag_field!r} is missing; expected one of {', '.join(sorted(structs_by_tag))}"
    elif not isinstance(tag, str) or tag not in structs_by_tag:
        yield (*path, tag_field), unknown_name_message(str(tag), list(structs_by_tag), tag_field)
    else:
        yield from _find_problems(rest, replace(structs_by_tag[tag], tag_field=None), path)


def _non_finite_problems(value: Any, path: KeyPath) -> Iterator[tuple[KeyPath, str]]:
    if isinstance(value, float) and not math.isfinite(value):
        yield path, f"expected a finite number, got {value}"
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _non_finite_problems(item, (*path, str(key)))
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            yield from _non_finite_problems(item, (*path, index))


def _matches_type(value: Any, type_info: kinds.Type) -> bool:
    match type_info:
        case kinds.IntType():
            return isinstance(value, int) and not isinstance(value, bool) and _is_within_bounds(value, type_info)
        case kinds.FloatType():
            return (
                isinstance(value, int | float)
                and not isinstance(value, bool)
                and math.isfinite(value)
                and _is_within_bounds(value, type_info)
            )
        case kinds.BoolType():
            return isinstance(value, bool)
        case kinds.NoneType():
            return value is None
        case kinds.LiteralType():
            return any(value == option and type(value) is type(option) for option in type_info.values)
        case kinds.StrType():
            if (
                not isinstance(value, str)
                or len(value) < (type_info.min_length or 0)
                or (type_info.max_length is not None and len(value) > type_info.max_length)
            ):
                return False
            return type_info.pattern is None or re.search(type_info.pattern, value) is not None
        case kinds.Metadata():
            return _matches_type(value, type_info.type)
        case _:
            return True  # msgspec.convert checks it


def _is_within_bounds(value: float, type_info: kinds.IntType | kinds.FloatType) -> bool:
    return (
        (type_info.gt is None or value > type_info.gt)
        and (type_info.ge is None or value >= type_info.ge)
        and (type_info.lt is None or value < type_info.lt)
        and (type_info.le is None or value <= type_info.le)
        and (type_info.multiple_of is None or value % type_info.multiple_of == 0)
    )


def _describe_type_info(type_info: kinds.Type) -> str:
    """Describe a type and its range in plain words."""
    match type_info:
        case kinds.IntType() | kinds.FloatType():
            name = "an integer" if isinstance(type_info, kinds.IntType) else "a number"
            bounds = [(">", type_info.gt), ("≥", type_info.ge), ("<", type_info.lt), ("≤", type_info.le)]
            bounds_text = " and ".join(f"{sign} {bound}" for sign, bound in bounds if bound is not None)
            return f"{name} {bounds_text}".strip()
        case kinds.BoolType():
            return "true or false"
        case kinds.NoneType():
            return "null"
        case kinds.LiteralType(values=[only]):
            return str(only)
        case kinds.LiteralType():
            return f"one of {', '.join(str(option) for option in type_info.values)}"
        case kinds.StrType():
            if type_info.pattern is not None:
                if "a-z0-9-]{0,31}" in type_info.pattern:  # the pattern of ids, such as the names of nodes
                    return "1 to 32 of a-z, 0-9 and '-', beginning with a letter or digit"
                return f"text like {type_info.pattern}"
            return "text that is not empty" if type_info.min_length else "text"
        case kinds.ListType() | kinds.VarTupleType() | kinds.SetType() | kinds.FrozenSetType():
            items = _describe_type_info(type_info.item_type)
            inner = "values" if items == "a value" else f"({items})"
            return f"a list of {type_info.min_length} or more {inner}" if type_info.min_length else f"a list of {inner}"
        case kinds.TupleType():
            items = ", then ".join(dict.fromkeys(_describe_type_info(item) for item in type_info.item_types))
            return f"a list of {len(type_info.item_types)} ({items})"
        case kinds.StructType() | kinds.DictType():
            return "a mapping (key: value)"
        case kinds.UnionType():
            return " or ".join(dict.fromkeys(_describe_type_info(option) for option in type_info.types))
        case kinds.Metadata():
            description = (type_info.extra_json_schema or {}).get("description")
            return str(description) if description else _describe_type_info(type_info.type)
        case _:
            return "a value"


def _format_redacted_value(path: KeyPath, value: Any) -> str:
    """Format a wrong value for an error. Secrets are hidden, because errors end up in logs."""
    name = next((part for part in reversed(path) if isinstance(part, str)), "")
    if isinstance(value, str) and name == "broker":  # an address in any form, which may contain a password
        value = without_password(value)
    if _SECRET_KEY_PATTERN.search(name) and value is not None:
        return "a value that is not shown; put it in quotes"
    return format_value(value)


def format_value(value: Any) -> str:
    """Format a value for an error, on one line of at most 60 characters and without passwords."""
    if isinstance(value, Mapping):
        return "a mapping"
    if isinstance(value, list | tuple):
        return f"a list of {len(value)}" if value else "an empty list"
    if value is None or isinstance(value, bool):
        return {None: "nothing", True: "true", False: "false"}[value]
    text = repr(hide_passwords(value)) if isinstance(value, str) else str(value)
    return text if len(text) <= 60 else f"{text[:57]}…"
