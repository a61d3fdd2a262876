"""Keys of a configuration file that open access by being left without a value. Pure.

YAML reads `operators:` with nothing behind it as null, which allows everybody, though whoever comments out the last entry of a list means nobody.
A program still runs with such a file, and warns; its `check` refuses the file. A `null` that is written out says what is meant.
"""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase

from fog_common.config import Document, format_key_path


def empty_key_warnings(document: Document, meanings: Mapping[str, tuple[str, str]]) -> dict[str, str]:
    """Dotted key -> a question for a person, with file and line, for each of these keys that has no value in the file.

    meanings: dotted key, in which `*` stands for a name -> (what it does without a value, what to write instead).
    """
    return {
        format_key_path(path): str(
            document.error(path, f"this key has no value, which {effect}; what is meant? {choices}")
        )
        for path in document.blank_keys
        for pattern, (effect, choices) in meanings.items()
        if fnmatchcase(format_key_path(path), pattern)
    }
