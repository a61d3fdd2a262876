"""Reads strict YAML into typed configuration.

Every error is a one-line ConfigError that names the file, the line, the key, the value found and the values allowed:

    load(path, Job)
    # jobs/a.yaml:7: train.rounds: expected an integer ≥ 1, got -3
    convert(section, Plan, key="method")
    # method.local_stepz: unknown key, did you mean 'local_steps'? …

Reading has two stages. `compose` parses the text into a `Document` of dicts, lists and scalars, and `Document.to`
converts that to a msgspec struct. A key path, such as ('nodes', 'names', 2), locates a value in the document.

The reader accepts a subset of YAML: one document with a mapping at its root, and no anchors, aliases, tags, merge keys,
duplicate keys, NaN or infinity. Plain scalars follow YAML 1.2, so `1e-3` is a number, and `no` and `on` are text. There
are two exceptions. A key that takes only a boolean accepts `on`, `off`, `yes` and `no`, and a key that takes only text
accepts a number as it was written.
"""

from __future__ import annotations

import codecs
import contextlib
import copy
import math
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path as FilePath
from typing import Any, Final, NoReturn, TypeVar

import msgspec

from fog_common.config.passwords import hide_passwords
from fog_common.config.validation import KeyPath, coerce_scalars, find_problems, format_value
from fog_common.errors import ConfigError, raise_first

T = TypeVar("T")

MAX_BYTES: Final = 256 * 1024
MAX_DEPTH: Final = 24
"""How many levels deep a file may nest."""
MAX_VALUE_DEPTH: Final = MAX_DEPTH + 4
"""How deep a value that does not come from a file may nest. It is higher because the value may contain a file."""
MAX_EXTRA_ERRORS: Final = 20
"""How many further problems a conversion error carries besides the first."""
_INT = re.compile(r"[-+]?(0|[1-9][0-9]*)")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+\.[0-9]*)([eE][-+]?[0-9]+)?|[-+]?[0-9]+[eE][-+]?[0-9]+")
_NOT_FINITE = re.compile(r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)")
_NO_BREAK_INDENT = re.compile(r"^[ \xa0-]*([\w.-]+:\xa0+)?", re.MULTILINE)
"""Matches the places where text copied from a web page has no-break spaces, which YAML treats as letters."""
_SYNTAX_REMEDIES: Final = {
    "character '\\t'": "indent with spaces, not tabs",
    "or '}', but got '?'": "put a value with ? in quotes",
    "unknown escape character": "put a value with a backslash in single quotes",
}
"""The remedy for a syntax error, by a part of PyYAML's message."""
_KEYWORD_VALUES: Final[dict[str, Any]] = {"": None, "~": None, "null": None, "Null": None, "NULL": None}
_KEYWORD_VALUES.update({"true": True, "True": True, "TRUE": True, "false": False, "False": False, "FALSE": False})


@dataclass(frozen=True, slots=True)
class Document:
    """A parsed but untyped file. It remembers where each key came from, so that errors can point there."""

    root: dict[str, Any]
    source: str
    """The name by which errors refer to the document, which is usually the path of its file."""
    lines: dict[KeyPath, int] = field(default_factory=dict)
    """The line number of each key."""
    override_options: dict[KeyPath, str] = field(default_factory=dict)
    """For each overridden key, the command-line option that gave its value."""
    number_literals: dict[KeyPath, str] = field(default_factory=dict)
    """For each key whose value is a number, that number as it was written, in case the key takes text (`1.10`)."""

    def with_override(self, option: str, key: str, value: Any) -> Document:
        """Return a copy with another value at a key, adding any sections that are missing.

        Args:
            option: The command-line option that errors about this key will name.
            key: A dotted key, such as `model.hidden[0]`.
            value: The new value.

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
                    _escape_unprintable(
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
        error = ConfigError(_escape_unprintable(f"{self._location_prefix(path)}{key}{text}"))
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
        type: The type to convert to.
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
    if raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        utf16_encoding: str | None = "utf-16"
    else:
        # Without a byte order mark, UTF-16 shows by the zero byte in an ASCII first character.
        zero_byte_index = raw[:2].find(0)
        utf16_encoding = {0: "utf-16-be", 1: "utf-16-le"}.get(zero_byte_index)
    try:
        return raw.decode(utf16_encoding or "utf-8-sig")
    except UnicodeDecodeError as error:
        # Windows-1252 is tried only if the file has no valid multi-byte UTF-8. Otherwise it mixes two encodings.
        if not utf16_encoding and raw.decode(errors="ignore").isascii():
            with contextlib.suppress(UnicodeDecodeError):
                return raw.decode("cp1252")
        line = error.object[: error.start].count(b"\n") + 1
        byte = error.object[error.start]
        raise ConfigError(
            f"{source}:{line}: not UTF-{16 if utf16_encoding else 8} text (byte {byte:#04x}); save the file as UTF-8"
        ) from None


def compose(text: str, source: str = "text") -> Document:
    """Parse text into an untyped document. Raise ConfigError if it is not a plain YAML mapping."""
    if len(text) > MAX_BYTES:
        raise ConfigError(f"{source}: larger than {MAX_BYTES // 1024} KiB, the limit of a configuration file")
    return _Composer(source).compose(text)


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


def format_key_path(path: KeyPath) -> str:
    """Format a path such as ('nodes', 'names', 2) as 'nodes.names[2]'. A typo can turn a password into a key."""
    text = "".join(f"[{part}]" if isinstance(part, int) else f".{hide_passwords(str(part))}" for part in path)
    return text.removeprefix(".")


# -- text to builtins ----------------------------------------------------------------------


class _Composer:
    """Builds dicts, lists and scalars from the parser's events, and rejects all YAML that is not plain data.

    In PyYAML's scalar events, `implicit[0]` is true if the scalar was written without quotes.
    """

    def __init__(self, source: str) -> None:
        self.source = source
        self.lines: dict[KeyPath, int] = {}
        self.number_literals: dict[KeyPath, str] = {}

    def compose(self, text: str) -> Document:
        import yaml  # imported late: worker processes read no YAML, and use less memory without it

        from fog_common.system.yaml_tabs import TabLoader

        try:
            text = _NO_BREAK_INDENT.sub(lambda match: match[0].replace("\xa0", " "), text)
            events = yaml.parse(text, Loader=TabLoader)
            root = self._read_document(events)
        except yaml.MarkedYAMLError as error:
            mark = error.problem_mark or error.context_mark
            hint = next((f"; {remedy}" for sign, remedy in _SYNTAX_REMEDIES.items() if sign in str(error.problem)), "")
            reason = " ".join(str(error.problem or error.context).split())
            raise self._error(mark, f"not YAML: {reason}{hint}") from None
        except yaml.reader.ReaderError as error:
            line = text.count("\n", 0, error.position) + 1
            raise ConfigError(f"{self.source}:{line}: not text: character {error.character!r} is not allowed") from None
        except (yaml.YAMLError, ValueError, OverflowError) as error:
            raise ConfigError(f"{self.source}: not YAML: {' '.join(str(error).split())[:200]}") from None
        return Document(root, self.source, self.lines, number_literals=self.number_literals)

    def _read_document(self, events: Iterator[Any]) -> dict[str, Any]:
        import yaml

        root: Any = None
        document_count = 0
        for event in events:
            if isinstance(event, yaml.DocumentStartEvent):
                document_count += 1
                if document_count > 1:
                    raise self._error(event.start_mark, "a second document begins here; only one is allowed")
                first = next(events)
                if not isinstance(first, yaml.MappingStartEvent):
                    self._require_plain_data(first)
                    if self._describe_event(first) == "nothing":
                        break
                    raise self._error(
                        first.start_mark, f"expected a mapping (key: value), got {self._describe_event(first)}"
                    )
                root = self._read_value(first, events, ())
        if root is None:
            raise ConfigError(f"{self.source}: the file is empty; expected a mapping (key: value)")
        return root  # type: ignore[no-any-return]

    def _read_value(self, event: Any, events: Iterator[Any], path: KeyPath) -> Any:
        import yaml

        self._require_plain_data(event)
        self.lines.setdefault(path, event.start_mark.line + 1)
        if len(path) > MAX_DEPTH:
            raise self._error(event.start_mark, f"nested deeper than {MAX_DEPTH} levels")
        if isinstance(event, yaml.ScalarEvent):
            return self._read_scalar(event, path)
        if isinstance(event, yaml.SequenceStartEvent):
            items: list[Any] = []
            while not isinstance(event := next(events), yaml.SequenceEndEvent):
                items.append(self._read_value(event, events, (*path, len(items))))
            return items
        mapping: dict[str, Any] = {}
        address_end = None  # the line and column after the previous value, if that is an address without quotes
        while not isinstance(event := next(events), yaml.MappingEndEvent):
            key = self._read_key(event)
            child_path = (*path, key)
            if key in mapping:
                raise self._error(
                    event.start_mark,
                    f"{format_key_path(child_path)}: key given twice, first on line {self.lines[child_path]}",
                )
            self.lines[child_path] = event.start_mark.line + 1
            value_event = next(events)
            value = mapping[key] = self._read_value(value_event, events, child_path)
            follows_address = address_end == (event.start_mark.line, event.start_mark.column - 1)
            if value is None and follows_address:  # the key may be the rest of a password
                raise self._error(event.start_mark, "an address ends at its comma here; put it in quotes")
            is_plain_address = isinstance(value, str) and "://" in value and value_event.implicit[0]
            address_end = (value_event.end_mark.line, value_event.end_mark.column) if is_plain_address else None
        return mapping

    def _read_key(self, event: Any) -> str:
        import yaml

        self._require_plain_data(event)
        if not isinstance(event, yaml.ScalarEvent):
            raise self._error(event.start_mark, f"a key must be text, got {self._describe_event(event)}")
        if event.value == "<<" and event.implicit[0]:
            raise self._error(event.start_mark, "merge keys (<<) are not allowed; write the values out")
        return str(event.value)

    def _read_scalar(self, event: Any, path: KeyPath) -> Any:
        text = event.value
        if not event.implicit[0]:  # quoted: text, unless the key takes only numbers
            # Up to 18 digits always fit into 64 bits.
            if len(text) < 19 and (_INT.fullmatch(text) or _FLOAT.fullmatch(text)):
                self.number_literals[path] = text
            return text
        if text in _KEYWORD_VALUES:
            return _KEYWORD_VALUES[text]
        if _INT.fullmatch(text):
            # No 64-bit integer has over 20 characters, and `int` raises an error for a very long text.
            if len(text) > 20 or not -(2**63) <= int(text) < 2**63:
                raise self._error(event.start_mark, f"{format_key_path(path)}: integer of more than 64 bits")
            self.number_literals[path] = text
            return int(text)
        if _FLOAT.fullmatch(text):
            value = float(text)
            if not math.isfinite(value):
                raise self._error(event.start_mark, f"{format_key_path(path)}: expected a finite number, got {text}")
            self.number_literals[path] = text
            return value
        if _NOT_FINITE.fullmatch(text):
            raise self._error(event.start_mark, f"{format_key_path(path)}: expected a finite number, got {text}")
        return text

    def _require_plain_data(self, event: Any) -> None:
        """Refuse aliases, anchors and tags. Their text is not shown: it may be a password without quotes."""
        import yaml

        if isinstance(event, yaml.AliasEvent):
            raise self._error(event.start_mark, "aliases (*…) are not allowed; write the value out, or in quotes")
        if event.anchor is not None:
            raise self._error(event.start_mark, "anchors (&…) are not allowed; write the value out, or in quotes")
        if event.tag is not None:
            raise self._error(event.start_mark, "tags (!…) are not allowed; write the value in quotes")

    @staticmethod
    def _describe_event(event: Any) -> str:
        import yaml

        if isinstance(event, yaml.ScalarEvent):
            if event.implicit[0] and event.value in ("", "~", "null"):
                return "nothing"
            return f"the text {format_value(event.value)}"
        return "a list" if isinstance(event, yaml.SequenceStartEvent) else "a mapping"

    def _error(self, mark: Any, text: str) -> ConfigError:
        line = f":{mark.line + 1}" if mark is not None else ""
        return ConfigError(_escape_unprintable(f"{self.source}{line}: {text}"))


# -- builtins to types ---------------------------------------------------------------------


def _convert_value(document: Document, value: Any, type: type[T], path: KeyPath) -> T:
    """Convert `value`, which lies at `path` in the document, to `type`.

    A value that does not fit gets a second chance after scalars are coerced.
    """
    if (too_deep_path := _find_too_deep_path(value)) is not None:
        raise document.error((*path, *too_deep_path), f"nested deeper than {MAX_VALUE_DEPTH} levels")
    if any(find_problems(value, type, path)):
        value = coerce_scalars(value, type, document.number_literals, path)
        problems = islice(find_problems(value, type, path), MAX_EXTRA_ERRORS + 1)
        raise_first([document.error(problem_path, text) for problem_path, text in problems])
    try:
        return msgspec.convert(value, type)
    except msgspec.ValidationError as error:
        # Raised by a __post_init__, or by a type that find_problems does not check. msgspec words it as
        # "MESSAGE - at `$.section.key`".
        text, _, error_location = str(error).rpartition(" - at `$")
        inner_path = tuple(re.findall(r"(?:\[\.\.\.\]|[^.`])+", error_location)) if text else ()
        inner_path = _with_entry_name(inner_path, value, type, str(error))
        message_path = _parse_key_path(text.partition(": ")[0]) if ": " in text else ()
        if message_path:  # the text of the check begins with its key: 'alpha: …'
            _fail(document, (*path, *inner_path, *message_path), text.partition(": ")[2])
        key, _, reason = str(error).partition(": ")
        if not text and (key_path := _parse_key_path(key)) and (*path, *key_path) in document.lines:
            _fail(document, (*path, *key_path), reason)  # a check of the root, about a key that is in the file
        _fail(document, (*path, *inner_path), text or str(error))
    except ConfigError as error:
        raise document.add_location(error) from None


def _with_entry_name(path: tuple[str, ...], value: Any, type: Any, message: str) -> tuple[str, ...]:
    """Return the path of an error with the name of a map's entry, for which msgspec writes only `[...]`.

    The entry is the first one that causes the same `message` when the others are left out.
    """
    depth = next((index for index, part in enumerate(path) if part.endswith("[...]")), None)
    if depth is None:
        return path
    map_path = (*path[:depth], path[depth].removesuffix("[...]"))
    reduced = entries = _copy_containers(value)
    for part in map_path:
        entries = entries.get(part) if isinstance(entries, dict) else None
    if not isinstance(entries, dict):
        return path
    for name, entry in list(entries.items()):
        entries.clear()
        entries[name] = entry
        try:
            msgspec.convert(reduced, type)
        except (msgspec.ValidationError, ConfigError) as error:
            if str(error) == message:
                return (*map_path, str(name), *path[depth + 1 :])
    return path


def _copy_containers(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _copy_containers(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        items = [_copy_containers(item) for item in value]
        return items if isinstance(value, list) else tuple(items)
    return value


def _find_too_deep_path(value: Any) -> KeyPath | None:
    """Return the first two keys of a path that is deeper than MAX_VALUE_DEPTH, or None if there is none.

    The search does not recurse, because the value is untrusted.
    """
    level: list[tuple[KeyPath, Any]] = [((), value)]
    for _ in range(MAX_VALUE_DEPTH + 1):
        next_level: list[tuple[KeyPath, Any]] = []
        for path, container in level:
            children: Iterable[tuple[Any, Any]]
            if isinstance(container, dict):
                children = container.items()
            elif isinstance(container, list | tuple):
                children = enumerate(container)
            else:
                continue
            for key, item in children:
                child_path = path
                if len(path) < 2:
                    child_path = (*path, key if isinstance(key, int) else str(key))
                next_level.append((child_path, item))
        if not next_level:
            return None
        level = next_level
    too_deep_path, _ = level[0]
    return too_deep_path


def _fail(document: Document, path: KeyPath, text: str) -> NoReturn:
    raise document.error(path, text) from None


def _escape_unprintable(text: str) -> str:
    """Escape line breaks and control characters, so that a hostile file cannot control the terminal."""
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def _parse_key_path(text: str) -> KeyPath:
    """Parse 'nodes.names[2]' into ('nodes', 'names', 2). Return () if the text is not a key."""
    if not re.fullmatch(r"[A-Za-z_][\w-]*(\[\d+\]|\.[\w-]+)*", text):
        return ()
    return tuple(int(part) if part.isdigit() else part for part in re.findall(r"[\w-]+", text))
