"""Builds dicts, lists and scalars from PyYAML's events, and refuses all YAML that is not plain data.

A file is one document with a mapping at its root, and has no anchors, aliases, tags, merge keys, duplicate keys, NaN or
infinity. Plain scalars follow YAML 1.2, unlike in PyYAML's loaders, so `1e-3` is a number, and `no` and `on` are text.
"""

from __future__ import annotations

import math
import re
from typing import Any, Final

import yaml

from fog_common.config.validation import MAX_DEPTH, KeyPath, escape_unprintable, format_key_path, format_value
from fog_common.errors import ConfigError

_INT = re.compile(r"[-+]?(0|[1-9][0-9]*)")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+\.[0-9]*)([eE][-+]?[0-9]+)?|[-+]?[0-9]+[eE][-+]?[0-9]+")
_NOT_FINITE = re.compile(r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)")
_NO_BREAK_INDENT = re.compile(r"^[ \xa0-]*([\w.-]+:\xa0+)?", re.MULTILINE)
"""Matches the places where text copied from a web page has no-break spaces, which YAML treats as letters."""
_SYNTAX_REMEDIES: Final = {
    "character '\\t'": "use spaces, not tabs",
    "or '}', but got '?'": "put a value with ? in quotes",
    "unknown escape character": "put a value with a backslash in single quotes",
}
"""The remedy for a syntax error, by a part of PyYAML's message."""
_KEYWORD_VALUES: Final[dict[str, Any]] = {"": None, "~": None, "null": None, "Null": None, "NULL": None}
_KEYWORD_VALUES.update({"true": True, "True": True, "TRUE": True, "false": False, "False": False, "FALSE": False})


class PlainYaml:
    """The content of a text, with the fields of a `Document`. Raises ConfigError, which names `source` and the line."""

    def __init__(self, text: str, source: str) -> None:
        self._source = source
        self.lines: dict[KeyPath, int] = {}
        self.number_literals: dict[KeyPath, str] = {}
        text = _NO_BREAK_INDENT.sub(lambda match: match[0].replace("\xa0", " "), text)
        try:
            self._events = yaml.parse(text, yaml.SafeLoader)
            self.root = self._read_document()
        except yaml.MarkedYAMLError as error:
            hint = next((f"; {remedy}" for sign, remedy in _SYNTAX_REMEDIES.items() if sign in str(error.problem)), "")
            reason = " ".join(str(error.problem or error.context).split())
            raise self._error(error.problem_mark or error.context_mark, f"not YAML: {reason}{hint}") from None
        except yaml.reader.ReaderError as error:
            line = text.count("\n", 0, error.position) + 1
            raise ConfigError(f"{source}:{line}: not text: character {error.character!r} is not allowed") from None
        except (yaml.YAMLError, ValueError, OverflowError) as error:
            raise ConfigError(f"{source}: not YAML: {' '.join(str(error).split())[:200]}") from None

    def _read_document(self) -> dict[str, Any]:
        root = None
        for event in self._events:
            if not isinstance(event, yaml.DocumentStartEvent):
                continue
            if root is not None:
                raise self._error(event.start_mark, "a second document begins here; only one is allowed")
            root = self._read_value(first := self._next_event(), ())
            if not isinstance(root, dict | None):
                found = "a list" if isinstance(root, list) else f"the text {format_value(first.value)}"
                raise self._error(first.start_mark, f"expected a mapping (key: value), got {found}")
        if root is None:
            raise ConfigError(f"{self._source}: the file is empty; expected a mapping (key: value)")
        return dict(root)

    def _next_event(self) -> Any:
        """Refuse aliases, anchors and tags. Their text is not shown: it may be a password without quotes."""
        event = next(self._events)
        if isinstance(event, yaml.AliasEvent):
            raise self._error(event.start_mark, "aliases (*…) are not allowed; write the value out, or in quotes")
        if getattr(event, "anchor", None):
            raise self._error(event.start_mark, "anchors (&…) are not allowed; write the value out, or in quotes")
        if getattr(event, "tag", None):
            raise self._error(event.start_mark, "tags (!…) are not allowed; write the value in quotes")
        return event

    def _read_value(self, event: Any, path: KeyPath) -> Any:
        self.lines.setdefault(path, event.start_mark.line + 1)
        if len(path) > MAX_DEPTH:
            raise self._error(event.start_mark, f"nested deeper than {MAX_DEPTH} levels")
        if isinstance(event, yaml.ScalarEvent):
            return self._read_scalar(event, path)
        if isinstance(event, yaml.MappingStartEvent):
            return self._read_mapping(path)
        items: list[Any] = []
        while not isinstance(event := self._next_event(), yaml.SequenceEndEvent):
            items.append(self._read_value(event, (*path, len(items))))
        return items

    def _read_mapping(self, path: KeyPath) -> dict[str, Any]:
        mapping: dict[str, Any] = {}
        address_end = None  # the line and column after the previous value, if that is an address without quotes
        while not isinstance(key := self._next_event(), yaml.MappingEndEvent):
            mark = key.start_mark
            if not isinstance(key, yaml.ScalarEvent):
                found = "a list" if isinstance(key, yaml.SequenceStartEvent) else "a mapping"
                raise self._error(mark, f"a key must be text, got {found}")
            if key.value == "<<" and not key.style:
                raise self._error(mark, "merge keys (<<) are not allowed; write the values out")
            child = (*path, key.value)
            if key.value in mapping:
                raise self._error(mark, f"{format_key_path(child)}: key given twice, first on line {self.lines[child]}")
            self.lines[child] = mark.line + 1
            value = mapping[key.value] = self._read_value(event := self._next_event(), child)
            if value is None and address_end == (mark.line, mark.column - 1):  # the key may be the rest of a password
                raise self._error(mark, "an address ends at its comma here; put it in quotes")
            is_plain_address = isinstance(value, str) and "://" in value and not event.style
            address_end = (event.end_mark.line, event.end_mark.column) if is_plain_address else None
        return mapping

    def _read_scalar(self, event: Any, path: KeyPath) -> Any:
        text = event.value
        is_number = _INT.fullmatch(text) or _FLOAT.fullmatch(text)
        if is_number and (not event.style or len(text) < 19):  # up to 18 digits always fit into 64 bits
            self.number_literals[path] = text
        if event.style:  # in quotes
            return text
        if _INT.fullmatch(text):
            # No 64-bit integer has over 20 characters, and `int` raises an error for a very long text.
            if len(text) > 20 or not -(2**63) <= int(text) < 2**63:
                raise self._error(event.start_mark, f"{format_key_path(path)}: integer of more than 64 bits")
            return int(text)
        if _NOT_FINITE.fullmatch(text) or (is_number and not math.isfinite(float(text))):
            raise self._error(event.start_mark, f"{format_key_path(path)}: expected a finite number, got {text}")
        return float(text) if is_number else _KEYWORD_VALUES.get(text, text)

    def _error(self, mark: Any, text: str) -> ConfigError:
        line = f":{mark.line + 1}" if mark is not None else ""
        return ConfigError(escape_unprintable(f"{self._source}{line}: {text}"))
