"""Refuses configuration keys that would open access because they have no value.

YAML reads a bare `operators:` as null, which in a struct is the same as leaving the key out. Yet someone who comments
out the last entry of a list does not mean to allow everybody.
"""

from __future__ import annotations

from collections.abc import Collection
from fnmatch import fnmatchcase
from functools import reduce
from typing import Any

from fog_common.config import Document, format_key_path
from fog_common.errors import raise_first


def refuse_empty_keys(document: Document, patterns: Collection[str]) -> None:
    """Raise ConfigError for each key of the file that matches a pattern, such as `policy.*`, and is null or `""`."""
    advice = "this key has no value; say what it allows, or remove the key to have no such restriction"
    keys = [path for path in document.lines if any(fnmatchcase(format_key_path(path), each) for each in patterns)]
    root: Any = document.root
    values = {path: reduce(lambda node, key: node[key], path, root) for path in keys}
    raise_first([document.error(path, advice) for path, value in values.items() if value in (None, "")])
