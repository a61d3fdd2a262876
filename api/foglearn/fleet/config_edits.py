"""Changes to the files of `fogctl broker init`, such as the coordinator's `nodes:` and `operators:`. Text in, text out, so that comments of people stay."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import yaml

SECTIONS: Final = ("nodes", "operators")


def add_empty_sections(text: str) -> str:
    """A new file with both sections, still empty."""
    return text + "".join(f"{section}:\n" for section in SECTIONS)


def yaml_scalar(text: str) -> str:
    """An id as YAML reads it back: `no` and `007` need quotes."""
    return text if yaml.safe_load(text) == text else f'"{text}"'


def read_section(text: str, section: str) -> dict[str, Any]:
    """The entries of a section, in whatever form it is written; {} without it."""
    return (yaml.safe_load(text) or {}).get(section) or {}


def is_allowlist(text: str, section: str) -> bool:
    """Whether the section lists who belongs, even if its last entry was removed. A file without it, or with `null` there, admits all."""
    return f"{section}:" in text.splitlines() or isinstance((yaml.safe_load(text) or {}).get(section), dict)


def add_entries(text: str, section: str, entries: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    """(the file with these entries, those for which it has no place). entries: name -> value in YAML; a name that is there keeps its value.

    A place is a line `nodes:` with one entry a line below it. A file without one is left as it is: with the section its other nodes, which
    are not named here, would get nothing to run.
    """
    existing = read_section(text, section)
    new_entries = {name: value for name, value in entries.items() if name not in existing}
    lines = text.splitlines()
    if not new_entries or f"{section}:" not in lines:
        return text, new_entries
    insert_at = lines.index(f"{section}:") + 1
    indent = (
        lines[insert_at][: len(lines[insert_at]) - len(lines[insert_at].lstrip())]
        if insert_at < len(lines) and existing
        else "  "
    )
    return "\n".join(
        [*lines[:insert_at], *(f"{indent}{line}" for line in format_entries(new_entries)), *lines[insert_at:]]
    ) + "\n", {}


def format_entries(entries: Mapping[str, str]) -> list[str]:
    return [f"{yaml_scalar(name)}: {value}" for name, value in entries.items()]
