"""Edits the YAML files that `fogctl broker init` writes when it sets up a fleet.

In the coordinator's file, the sections `nodes:` and `operators:` list the machines and the people that are admitted.
The functions work on the text instead of parsed YAML, so that the user's comments survive.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import yaml

SECTIONS: Final = ("nodes", "operators")


def add_empty_sections(text: str) -> str:
    """Append empty `nodes:` and `operators:` sections to the text of a new file."""
    return text + "".join(f"{section}:\n" for section in SECTIONS)


def yaml_scalar(text: str) -> str:
    """Quote an id if YAML would not read it back as the same string, as with `no` and `007`."""
    return text if yaml.safe_load(text) == text else f'"{text}"'


def read_section(text: str, section: str) -> dict[str, Any]:
    """Return the entries of a section in any YAML style, or an empty dict if the section is missing."""
    return (yaml.safe_load(text) or {}).get(section) or {}


def is_allowlist(text: str, section: str) -> bool:
    """Whether the section restricts who is admitted, which it does even after its last entry was removed.

    A file that lacks the section admits everyone.
    """
    return section in (yaml.safe_load(text) or {})


def add_entries(text: str, section: str, entries: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    """Insert entries, given as YAML values by name, into a section. Existing names keep their values.

    Insertion needs a line such as `nodes:` with one entry per line below it. A file without that line is left
    unchanged, because adding the section would exclude all nodes that are not named here.

    Returns:
        The new text, and the entries that could not be inserted.
    """
    existing = read_section(text, section)
    new_entries = {name: value for name, value in entries.items() if name not in existing}
    lines = text.splitlines()
    if not new_entries or f"{section}:" not in lines:
        return text, new_entries
    insert_at = lines.index(f"{section}:") + 1
    indent = "  "
    if insert_at < len(lines) and existing:
        first_entry = lines[insert_at]
        indent = first_entry.removesuffix(first_entry.lstrip())
    lines[insert_at:insert_at] = [f"{indent}{line}" for line in format_entries(new_entries)]
    return "\n".join(lines) + "\n", {}


def format_entries(entries: Mapping[str, str]) -> list[str]:
    return [f"{yaml_scalar(name)}: {value}" for name, value in entries.items()]
