"""Builds the docs' Markdown table of the keys of a YAML file, from the msgspec structs that it is parsed into.

Types, ranges and defaults come from the fields, and descriptions from the docstrings below them.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

import msgspec
import msgspec.inspect as introspection
import yaml
from msgspec import NODEFAULT, UNSET, Struct

from fog_common.config import describe_type
from fog_common.config.field_docs import field_docs
from tools.reference import markdown

INTERNAL_FIELD_PREFIX: Final = "Do not set this"
"""A field whose description starts with this is filled in by the programs, and is left out of the reference."""


class Key(NamedTuple):
    """One row of the table. `path` is the dotted name of the key, such as `train.lr`."""

    path: str
    type_text: str
    default: str
    description: str


def walk_keys(
    struct: type[Struct], prefix: str = "", defaults: Struct | None = None, ancestors: tuple[type, ...] = ()
) -> Iterator[Key]:
    """Yield every key of a struct, each followed by the keys below it.

    Args:
        struct: The type of a file or section.
        prefix: The start of each key's path.
        defaults: The value that the section has if it is left out, where that differs from the struct's own defaults.
        ancestors: The structs that enclose this one. They are not entered again, so that recursive types end.
    """
    descriptions = field_docs(struct)
    for field in msgspec.structs.fields(struct):
        path = prefix + field.encode_name
        default = field.default if field.default_factory is NODEFAULT else field.default_factory()
        default = getattr(defaults, field.name, default)
        nested = [
            (path_suffix, type_info)
            for path_suffix, type_info in _nested_structs(introspection.type_info(field.type))
            if type_info.cls not in (*ancestors, struct) and not type_info.array_like
        ]
        description = descriptions.get(field.name)
        if not description and nested:
            _, first_struct = nested[0]
            description = docstring_summary(first_struct.cls)
        if not description:
            raise ValueError(
                f"{struct.__module__}.{struct.__qualname__}.{field.name} needs a docstring, "
                f"which describes the key {path}"
            )
        if description.startswith(INTERNAL_FIELD_PREFIX):
            continue
        # Without a path suffix, the value is itself a struct, not a list or a mapping of structs.
        path_suffixes = [path_suffix for path_suffix, _ in nested]
        is_section = bool(path_suffixes) and not path_suffixes[0]
        mapping_text = "a section" if is_section else "a mapping"
        type_text = describe_type(field.type).replace("a mapping (key: value)", mapping_text)
        yield Key(path, type_text, _format_default(default), description)
        for path_suffix, type_info in nested:
            # The variants of a tagged union are told apart by their tag.
            tag = "" if type_info.tag_field is None else f"[{type_info.tag}]"
            if tag:
                yield Key(
                    f"{path}{path_suffix}{tag}",
                    f"{type_info.tag_field}: {type_info.tag}",
                    "",
                    docstring_summary(type_info.cls),
                )
            yield from walk_keys(
                type_info.cls,
                f"{path}{path_suffix}{tag}.",
                default if isinstance(default, type_info.cls) else None,
                (*ancestors, struct),
            )


def docstring_summary(struct: type) -> str:
    """Return the first paragraph of a class's own docstring."""
    return inspect.cleandoc(struct.__dict__.get("__doc__") or "").partition("\n\n")[0]


def key_table(rows: Iterable[Key]) -> str:
    cells = (
        (
            f"`{key.path}`",
            key.default,
            f"{markdown.escape_text(key.description)} *Type: {markdown.escape_text(key.type_text)}.*",
        )
        for key in rows
    )
    return markdown.table(("Key", "Default", "Description"), cells)


def _nested_structs(
    type_info: introspection.Type, path_suffix: str = ""
) -> Iterator[tuple[str, introspection.StructType]]:
    """Yield the structs that a value may hold, each with its path: `[]` enters a list, and `.NAME` a mapping."""
    match type_info:
        case introspection.StructType():
            yield path_suffix, type_info
        case introspection.DictType():
            yield from _nested_structs(type_info.value_type, f"{path_suffix}.NAME")
        case introspection.CollectionType():
            yield from _nested_structs(type_info.item_type, f"{path_suffix}[]")
        case introspection.UnionType():
            yield from (entry for option in type_info.types for entry in _nested_structs(option, path_suffix))
        case introspection.Metadata():
            yield from _nested_structs(type_info.type, path_suffix)


def _format_default(value: Any) -> str:
    if value is NODEFAULT:
        return "required"
    if value is UNSET or isinstance(value, Struct):
        return ""
    # The value is wrapped in a list, whose brackets are then cut off, so that even a scalar comes out as one line.
    as_yaml_list = yaml.safe_dump(
        [msgspec.json.decode(msgspec.json.encode(value))], default_flow_style=True, sort_keys=False, width=10_000
    )
    return f"`{as_yaml_list.strip()[1:-1]}`"
