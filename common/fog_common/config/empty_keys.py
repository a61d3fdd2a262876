"""Finds configuration keys that grant access because they were left without a value.

For example, `operators` lists the permitted users. YAML reads a bare `operators:` as null, which allows everybody. Yet
someone who comments out the last entry of a list means to allow nobody. A program still runs with such a file and logs
a warning, but its `check` command refuses the file. An explicit `null` is accepted, because its intent is clear.
"""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase

from fog_common.config import Document, format_key_path


def empty_key_warnings(document: Document, meanings: Mapping[str, tuple[str, str]]) -> dict[str, str]:
    """Return a warning, with file and line, for each of the given keys that has no value in the file.

    Args:
        document: The parsed file.
        meanings: Maps a dotted key to what it does without a value and what to write instead. In a key, `*` matches any
            name.

    Returns:
        The warnings by dotted key.
    """
    warnings = {}
    for path in document.blank_keys:
        key = format_key_path(path)
        for pattern, (effect, choices) in meanings.items():
            if fnmatchcase(key, pattern):
                error = document.error(path, f"this key has no value, which {effect}; what is meant? {choices}")
                warnings[key] = str(error)
    return warnings
