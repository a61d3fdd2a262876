"""Reads strict YAML into typed configuration.

Every error is a one-line ConfigError that names the file, the line, the key, the value found and the values allowed:

    load(path, Job)
    # jobs/a.yaml:7: train.rounds: expected an integer ≥ 1, got -3
    convert(section, Plan, key="method")
    # method.local_stepz: unknown key, did you mean 'local_steps'? …

Reading has two stages. `compose` parses the text into a `Document` of dicts, lists and scalars, and `Document.to`
converts that to a msgspec struct. A key path, such as ('nodes', 'names', 2), locates a value in the document.
"""

from __future__ import annotations

import contextlib
import copy
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path as FilePath
from typing import Any, Final, TypeVar, cast

from fog_common.config.validation import (
    MAX_DEPTH,
    Conversion,
    KeyPath,
    escape_unprintable,
    format_key_path,
    format_value,
)
from fog_common.errors import ConfigError, raise_first

T = TypeVar("T")

MAX_BYTES: Final = 256 * 1024


@dataclass(frozen=True, slots=True)
class Document:
    """A parsed but untyped file. It remembers where each key came from, so that errors can point there."""

    root: dict[str, Any]
    source: str
    """The name by which errors refer to the document, which is usually the path of its file."""
    lines: dict[KeyPath, int] = field(default_factory=dict)
    override_options: dict[KeyPath, str] = field(default_factory=dict)
    """For each overridden key, the command-line option that gave its value."""
    number_literals: dict[KeyPath, str] = field(default_factory=dict)
    """For each key whose value is a number, that number as it was written, in case the key takes text (`1.10`)."""

    def with_overrides(self, option: str, values: Mapping[str, Any]) -> Document:
        """Apply `with_override` to each of these dotted keys, in order."""
        document = self
        for key, value in values.items():
            document = document.with_override(option, key, value)
        return document

    def with_override(self, option: str, key: str, value: Any) -> Document:
        """Return a copy with another value at a key, adding any sections that are missing.

        Args:
            option: The command-line option that errors about this key will name.
            key: A dotted key, such as `model.hidden[0]`.

        Raises:
            ConfigError: `key` is malformed, or leads through a scalar or past the end of a list.
        """
        path = _parse_key_path(key)
        if not path or len(path) > MAX_DEPTH:
            raise ConfigError(f"{option}: {format_value(key)} is not a key; write it like train.lr or model.hidden[0]")
        root = copy.deepcopy(self.root)
        section: Any = root
        for depth, part in enumerate(path):
            if isinstance(part, int):
                can_descend = isinstance(section, list) and part < len(section)
            else:
                can_descend = isinstance(section, dict)
            if not can_descend:
                raise ConfigError(
                    escape_unprintable(
                        f"{option}: {key}: "
                        f"the file has no such place in {format_key_path(path[:depth])}; set that as a whole"
                    )
                )
            if depth == len(path) - 1:
                section[part] = value
            elif isinstance(section, dict) and section.get(part) is None:
                section[part] = {}
            section = section[part]
        # Errors name the option for everything from the outermost section that the file itself lacks.
        enclosing_paths = (path[:length] for length in range(1, len(path)))
        first_added_path = next((enclosing for enclosing in enclosing_paths if enclosing not in self.lines), path)
        number_literals = {
            key_path: text for key_path, text in self.number_literals.items() if key_path[: len(path)] != path
        }
        if type(value) is int:
            number_literals[path] = str(value)
        return Document(
            root,
            self.source,
            self.lines,
            {**self.override_options, first_added_path: option},
            number_literals,
        )

    def without_key(self, path: KeyPath) -> Document:
        """Return a copy without this key. Lines and options are kept, so errors about other keys do not change."""
        root = copy.deepcopy(self.root)
        section: Any = root
        for part in path[:-1]:
            section = section.get(part) if isinstance(section, dict) else None
        if isinstance(section, dict):
            section.pop(path[-1], None)
        return replace(self, root=root)

    def error(self, path: KeyPath, text: str) -> ConfigError:
        """Return the error `file:line: key: text`, with the line of the nearest enclosing key that is in the file."""
        key = f"{format_key_path(path)}: " if path else ""
        error = ConfigError(escape_unprintable(f"{self._location_prefix(path)}{key}{text}"))
        error.key = path
        return error

    def add_location(self, error: ConfigError) -> ConfigError:
        """Return the error prefixed with the file's name.

        The line is added too if the error is about a key of this document, as in `model.hidden must …`.
        """
        text = str(error)
        location_prefixes = tuple(f"{location}:" for location in (self.source, *self.override_options.values()))
        if self.source and text.startswith(location_prefixes):
            return error
        key = re.match(r"[A-Za-z_][\w-]*(\[\d+\]|\.[\w-]+)*", text)
        path = error.key or (_parse_key_path(key[0]) if key else ())
        location = self._location_prefix(path) if path and path[0] in self.root else f"{self.source}: "
        located_error = ConfigError(f"{location}{text}") if self.source else error
        located_error.key = path
        located_error.others = tuple(map(self.add_location, error.others))  # further problems of the same check
        return located_error

    def _location_prefix(self, path: KeyPath) -> str:
        """Return a prefix such as 'job.yaml:7: ', or '--set: ' for a key that an option has set."""
        for key, option in reversed(self.override_options.items()):
            if path[: len(key)] == key:
                return f"{option}: "
        line = self.line(path)
        if not self.source:
            return ""
        return f"{self.source}: " if line is None else f"{self.source}:{line}: "

    def line(self, path: KeyPath) -> int | None:
        """Return the line of a key, or of the nearest enclosing key that is in the file."""
        while path and path not in self.lines:
            path = path[:-1]
        return self.lines.get(path)

    def to(self, type: type[T]) -> T:
        """Convert the document to `type`, or raise a ConfigError that names file, line and key."""
        return _convert_value(self, self.root, type, ())


def load(path: str | FilePath, type: type[T]) -> T:
    """Read a file into the msgspec struct `type`. Raise ConfigError if it is unreadable or does not fit the type."""
    return read(path).to(type)


def parse(text: str, type: type[T], source: str = "text") -> T:
    """Parse YAML text into `type`. Errors refer to the text as `source`."""
    return compose(text, source).to(type)


def convert(value: Any, type: type[T], source: str = "", key: str = "") -> T:
    """Convert built-in values to `type`, as strictly as a file is read.

    Args:
        value: Plain data, such as a section, an argument or a decoded message.
        source: The name by which errors refer to the value's origin.
        key: A dotted prefix for the keys that errors name.

    Raises:
        ConfigError: The value does not fit the type.
    """
    prefix = tuple(key.split(".")) if key else ()
    return _convert_value(Document({}, source), value, type, prefix)


def read(path: str | FilePath) -> Document:
    """Read a file as an untyped document. Raise ConfigError if it is unreadable or not a plain YAML mapping."""
    try:
        with open(path, "rb") as file:
            raw = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"{path}: cannot read: {error.strerror or error}") from None
    if len(raw) > MAX_BYTES:
        raise ConfigError(f"{path}: larger than {MAX_BYTES // 1024} KiB, the limit of a configuration file")
    return compose(decode_text(raw, str(path)), str(path))


def decode_text(raw: bytes | bytearray, source: str) -> str:
    """Decode a file in UTF-8, UTF-16 or Windows-1252. Raise ConfigError for anything else."""
    try:
        return raw.decode(json.detect_encoding(raw))  # YAML tells its encodings apart as JSON does
    except UnicodeDecodeError as error:
        if raw.decode(errors="ignore").isascii():  # otherwise the file mixes two encodings
            with contextlib.suppress(UnicodeDecodeError):
                return raw.decode("cp1252")
        line = error.object[: error.start].count(b"\n") + 1
        byte = error.object[error.start]
        raise ConfigError(f"{source}:{line}: not UTF-8 text (byte {byte:#04x}); save the file as UTF-8") from None


def compose(text: str, source: str = "text") -> Document:
    """Parse text into an untyped document. Raise ConfigError if it is not a plain YAML mapping."""
    if len(text) > MAX_BYTES:
        raise ConfigError(f"{source}: larger than {MAX_BYTES // 1024} KiB, the limit of a configuration file")
    # Imported late: worker processes read no YAML, and use less memory without it.
    from fog_common.config.plain_yaml import PlainYaml

    parsed = PlainYaml(text, source)
    return Document(parsed.root, source, parsed.lines, number_literals=parsed.number_literals)


def parse_assignment(text: str, option: str) -> tuple[str, Any]:
    """Split `KEY=VALUE` into the key and its value, which is read as in a file. A ConfigError names `option`."""
    key, _, value = text.partition("=")
    if not _parse_key_path(key) or not value.strip() or not value.isprintable():
        raise ConfigError(f"{option}: expected KEY=VALUE, like train.lr=0.05, got {format_value(text)}")
    try:
        return key, compose(f"{key}: {value}", option).root[key]
    except ConfigError as error:
        _, _, without_location = str(error).partition(": ")
        reason = without_location.removeprefix(f"{key}: ")
        raise ConfigError(f"{option}: {key}: {reason}") from None


def _convert_value(document: Document, value: Any, type: type[T], path: KeyPath) -> T:
    """Convert `value`, which lies at `path` in the document, to `type`."""
    conversion = Conversion(value, type, path, document.number_literals)
    raise_first([document.error(*problem) for problem in dict.fromkeys(conversion.problems)])
    for struct_path, error in conversion.failed_checks:
        if isinstance(error, ConfigError):
            raise document.add_location(error)
        key, _, reason = str(error).partition(": ")  # the text of a check may begin with its key: 'alpha: …'
        key_path = (*struct_path, *_parse_key_path(key))
        if reason and key_path != struct_path and (struct_path != path or key_path in document.lines):
            raise document.error(key_path, reason)
        raise document.error(struct_path, str(error))
    return cast(T, conversion.result)


def _parse_key_path(text: str) -> KeyPath:
    """Parse 'nodes.names[2]' into ('nodes', 'names', 2). Return () if the text is not a key."""
    if not re.fullmatch(r"[A-Za-z_][\w-]*(\[\d+\]|\.[\w-]+)*", text):
        return ()
    return tuple(int(part) if part.isdigit() else part for part in re.findall(r"[\w-]+", text))
