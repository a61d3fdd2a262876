"""Converts the plain data of a configuration or job file to a type, such as a msgspec struct.

msgspec decides what fits. But it stops at the first fault, and names neither the allowed values nor the key in a
mapping. So it is given one value at a time, from the leaves up, and each refusal is put in words that a user can act on.
"""

from __future__ import annotations

import contextlib
import difflib
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from types import UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin

import msgspec
import msgspec.inspect as kinds

from fog_common.config.passwords import hide_passwords
from fog_common.errors import ConfigError
from fog_common.urls import without_password

KeyPath = tuple[str | int, ...]
"""The location of a value, as the mapping keys and list indices that lead to it from the root."""
MAX_DEPTH: Final = 24
"""How many levels deep a file may nest."""
MAX_VALUE_DEPTH: Final = MAX_DEPTH + 4
"""How deep a value may nest. It is more than a file may, because the value may contain a file."""
MAX_PROBLEMS: Final = 21
_LISTS: Final = (list, tuple, set, frozenset, Sequence)
_SECRET_KEY_PATTERN = re.compile("password|secret")
"""Matches the names of keys whose values must never appear in an error."""
_BOOLEAN_WORDS = {"on": True, "yes": True, "off": False, "no": False}


class _EnoughProblems(Exception):
    pass


class Conversion:
    """The conversion of the value at `path`. Its `result` is valid only without `problems` and `failed_checks`.

    `number_literals` holds each number, quoted or not, as it was written, because 1.10 and 1.1 are different names.
    """

    def __init__(self, value: Any, type: Any, path: KeyPath, number_literals: Mapping[KeyPath, str]) -> None:
        self.problems: list[tuple[KeyPath, str]] = []
        """The parts that do not fit their type, in the order of the file."""
        self.failed_checks: list[tuple[KeyPath, Exception]] = []
        """The structs whose `__post_init__` has raised an error."""
        self._root = path
        self._number_literals = number_literals
        with contextlib.suppress(_EnoughProblems):
            self.result = self._convert(value, type, path)

    def _report(self, path: KeyPath, text: str) -> None:
        self.problems.append((path, text))
        if len(self.problems) == MAX_PROBLEMS:
            raise _EnoughProblems

    @property
    def _faults(self) -> int:
        return len(self.problems) + len(self.failed_checks)

    def _convert(self, value: Any, type: Any, path: KeyPath) -> Any:
        if len(path) > len(self._root) + MAX_VALUE_DEPTH:
            self._report(path[: len(self._root) + 2], f"nested deeper than {MAX_VALUE_DEPTH} levels")
            return None
        members = _members(type)
        if isinstance(value, float) and not math.isfinite(value):
            expected = "a finite number" if Any in members else describe_type(type)
            self._report(path, f"expected {expected}, got {value}")
            return None
        known_faults = self._faults
        items = value
        if isinstance(value, Mapping):
            if structs := [member for member in members if hasattr(member, "__struct_fields__")]:
                return self._convert_struct(value, structs, path)
            if (types := _item_types(members, (dict, Mapping))) is not None:
                items = self._convert_dict(value, types or (Any, Any), path)
        elif isinstance(value, list | tuple) and (types := _item_types(members, _LISTS)) is not None:
            types = tuple(each for each in types if each is not ...) or (Any,)  # only a tuple has several
            items = [self._convert(item, types[i % len(types)], (*path, i)) for i, item in enumerate(value)]
        if Any in members:
            return value
        if self._faults > known_faults:
            return None
        for spelling in self._spellings(items, members, path):
            try:
                return msgspec.convert(spelling, type)
            except msgspec.ValidationError as error:
                reason = str(error)
        shown = self._number_literals.get(path, value) if str in members else value
        lacks_words = (isinstance(value, Mapping) and items is not value) or "a value" in describe_type(type).split(
            " or "
        )
        self._report(path, reason if lacks_words else _mismatch_message(shown, type, path))
        return None

    def _spellings(self, value: Any, members: list[Any], path: KeyPath) -> Iterator[Any]:
        """Yield a value, and then what else it may mean: `on` a boolean, "12" a number, and 12 a name."""
        yield value
        literal = self._number_literals.get(path)
        if isinstance(value, str):
            if literal:
                yield int(value) if value.lstrip("+-").isdecimal() else float(value)
            elif value.lower() in _BOOLEAN_WORDS:
                yield _BOOLEAN_WORDS[value.lower()]
        elif literal and int not in members and float not in members:  # a number that is out of range is no text
            yield literal

    def _convert_dict(self, value: Mapping[Any, Any], types: tuple[Any, ...], path: KeyPath) -> dict[Any, Any]:
        key_type, item_type = types
        items = {}
        for key, item in value.items():
            try:
                msgspec.convert(key, key_type)
            except msgspec.ValidationError:
                self._report((*path, str(key)), f"as a key, expected {describe_type(key_type)}")
            items[key] = self._convert(item, item_type, (*path, str(key)))
        return items

    def _convert_struct(self, value: Mapping[Any, Any], structs: list[Any], path: KeyPath) -> Any:
        struct = structs[0]
        tag_field = struct.__struct_config__.tag_field
        if len(structs) > 1:
            structs_by_tag = {each.__struct_config__.tag: each for each in structs}
            tag, tags = value.get(tag_field), sorted(structs_by_tag)
            if tag is None:
                self._report(path, f"key {tag_field!r} is missing; expected one of {', '.join(tags)}")
                return None
            if tag not in tags:
                self._report((*path, tag_field), unknown_name_message(str(tag), tags, tag_field))
                return None
            struct = structs_by_tag[tag]
        fields = _fields(struct)
        known_faults = self._faults
        items = dict(value)
        for key, item in value.items():
            if key in fields:
                items[key] = self._convert(item, fields[key].type, (*path, key))
            elif key == "password" and "password_file" in fields:
                advice = "put the password in a file of its own, and name that in `password_file`"
                self._report((*path, key), advice)
            elif struct.__struct_config__.forbid_unknown_fields and key != tag_field:
                self._report((*path, str(key)), unknown_name_message(str(key), list(fields)))
        for name, field in fields.items():
            if field.required and name not in value:
                self._report(path, f"key {name!r} is missing; expected {describe_type(field.type)}")
        if self._faults > known_faults:
            return None
        try:
            return msgspec.convert(items, struct)
        except (msgspec.ValidationError, ConfigError) as error:
            self.failed_checks.append((path, error))
            return None


def _members(type: Any) -> list[Any]:
    """Return the members of a union, or else the type itself, without constraints."""
    if get_origin(type) is Annotated:
        return _members(get_args(type)[0])
    if get_origin(type) in (Union, UnionType):
        return [member for option in get_args(type) for member in _members(option)]
    return [type]


def _item_types(members: list[Any], containers: tuple[type, ...]) -> tuple[Any, ...] | None:
    """Return the parameters of the member that is one of these containers or Any, or None if there is none."""
    return next((get_args(each) for each in members if each is Any or (get_origin(each) or each) in containers), None)


@cache
def _fields(struct: Any) -> dict[str, msgspec.structs.FieldInfo]:
    return {field.encode_name: field for field in msgspec.structs.fields(struct)}


def unknown_name_message(name: str, allowed: list[str], noun: str = "key") -> str:
    """Return a line such as "unknown key, did you mean 'rounds'? allowed: …" for a name that is not allowed."""
    close_matches = difflib.get_close_matches(name, allowed, n=1, cutoff=0.6)
    hint = f", did you mean {close_matches[0]!r}? " if close_matches else "; "
    return f"unknown {noun}{hint}allowed: {', '.join(sorted(allowed)) or 'none'}"


def describe_type(type: Any) -> str:
    """Describe the values that a type allows in plain words, such as 'an integer ≥ 1'."""
    return _describe_type_info(kinds.type_info(type))


def _mismatch_message(value: Any, type: Any, path: KeyPath) -> str:
    type_info = kinds.type_info(type)
    expected = _describe_type_info(type_info)
    if isinstance(type_info, kinds.UnionType) and all(isinstance(each, kinds.StructType) for each in type_info.types):
        expected = f"a mapping with the key {_members(type)[0].__struct_config__.tag_field!r}"
    message = f"expected {expected}, got {_format_redacted_value(path, value)}"
    if isinstance(type_info, kinds.StructType) and isinstance(value, str):
        scheme = value.partition("://")[0]
        text_keys = [field.encode_name for field in type_info.fields if isinstance(field.type, kinds.StrType)]
        if "://" in value and scheme in text_keys:  # an address stands in place of the section that has a key for it
            return f'{message}; write {{{scheme}: "ADDRESS"}}'
    return message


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
        case kinds.StructType(array_like=False) | kinds.DictType():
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


def format_key_path(path: KeyPath) -> str:
    """Format a path such as ('nodes', 'names', 2) as 'nodes.names[2]'. A typo can turn a password into a key."""
    text = "".join(f"[{part}]" if isinstance(part, int) else f".{hide_passwords(str(part))}" for part in path)
    return text.removeprefix(".")


def escape_unprintable(text: str) -> str:
    """Escape line breaks and control characters, so that a hostile file cannot control the terminal."""
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)
