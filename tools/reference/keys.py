"""The keys of a YAML file as a table: types, ranges and defaults come from its structs, descriptions from the strings below their fields."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

import msgspec
import msgspec.inspect as kinds
import yaml
from msgspec import NODEFAULT, UNSET, Struct

from fog_common.config import describe
from fog_common.config.field_docs import field_docs
from tools.reference import markdown

INTERNAL: Final = "Do not set this"
"""Begins the description of a field that the programs fill in, which the reference leaves out."""


class Key(NamedTuple):
    path: str
    values: str
    default: str
    description: str


def keys(struct: type[Struct], prefix: str = "", defaults: Struct | None = None, inside: tuple[type, ...] = ()) -> Iterator[Key]:
    """Yield every key of a struct, each followed by the keys below it.

    Args:
        struct: The type of a file or section.
        prefix: Begins each path.
        defaults: The section that holds where none is written, if it differs from the struct's own defaults.
        inside: The structs above this one, which ends a recursion.
    """
    described = field_docs(struct)
    for field in msgspec.structs.fields(struct):
        path = prefix + field.encode_name
        default = field.default if field.default_factory is NODEFAULT else field.default_factory()
        default = getattr(defaults, field.name, default)
        below = [(step, kind) for step, kind in _structs(kinds.type_info(field.type)) if kind.cls not in (*inside, struct)]
        description = described.get(field.name) or (summary(below[0][1].cls) if below else "")
        if not description:
            raise ValueError(f"{struct.__module__}.{struct.__qualname__}.{field.name} needs a docstring, which describes the key {path}")
        if description.startswith(INTERNAL):
            continue
        values = describe(field.type).replace("a mapping (key: value)", "a section" if below and not below[0][0] else "a mapping")
        yield Key(path, values, _default(default), description)
        for step, kind in below:
            tag = "" if kind.tag_field is None else f"[{kind.tag}]"
            if tag:
                yield Key(f"{path}{step}{tag}", f"{kind.tag_field}: {kind.tag}", "", summary(kind.cls))
            yield from keys(kind.cls, f"{path}{step}{tag}.", default if isinstance(default, kind.cls) else None, (*inside, struct))


def summary(struct: type) -> str:
    """Return the first paragraph of a class's own docstring."""
    return inspect.cleandoc(struct.__dict__.get("__doc__") or "").partition("\n\n")[0]


def table(rows: Iterable[Key]) -> str:
    cells = ((f"`{key.path}`", key.default, f"{markdown.text(key.description)} *Type: {markdown.text(key.values)}.*") for key in rows)
    return markdown.table(("Key", "Default", "Description"), cells)


def _structs(kind: kinds.Type, step: str = "") -> Iterator[tuple[str, kinds.StructType]]:
    """Yield the structs that a value may hold, each with the way to it: `[]` into a list, `.NAME` into a mapping."""
    match kind:
        case kinds.StructType():
            yield step, kind
        case kinds.DictType():
            yield from _structs(kind.value_type, f"{step}.NAME")
        case kinds.CollectionType():
            yield from _structs(kind.item_type, f"{step}[]")
        case kinds.UnionType():
            yield from (found for option in kind.types for found in _structs(option, step))
        case kinds.Metadata():
            yield from _structs(kind.type, step)


def _default(value: Any) -> str:
    if value is NODEFAULT:
        return "required"
    if value is UNSET or isinstance(value, Struct):
        return ""
    listed = yaml.safe_dump([msgspec.json.decode(msgspec.json.encode(value))], default_flow_style=True, sort_keys=False, width=10_000)
    return f"`{listed.strip()[1:-1]}`"
