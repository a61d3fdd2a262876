"""Strict YAML to typed configuration. Every error is a ConfigError of one line: file, line, key, found value, allowed values.

    load(path, Job)                        # jobs/a.yaml:7: train.rounds: expected an integer ≥ 1, got -3
    convert(section, Plan, key="method")   # method.local_stepz: unknown key, did you mean 'local_steps'? …

The reader takes a part of YAML: one document, a mapping at the root, no anchors, aliases, tags, merge keys, duplicate keys, NaN
or infinity. Plain scalars follow YAML 1.2 (`1e-3` is a number, `no` and `on` are text), except that a key which takes only a boolean
accepts `on`, `off`, `yes` and `no`, and one which takes only text accepts a number as it is written. A deprecated key (`fog_common.compat.aliases`) is
read as today's, with a FutureWarning.
"""

from __future__ import annotations

import codecs
import contextlib
import copy
import math
import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path as FilePath
from typing import Any, Final, NoReturn, TypeVar

import msgspec

from fog_common.compat.deprecation import warn_operator
from fog_common.config.validation import Path, problems, respelt, sections, shown
from fog_common.errors import ConfigError, raise_first

T = TypeVar("T")

MAX_BYTES: Final = 256 * 1024
MAX_DEPTH: Final = 24
"""Levels of a file."""
DEEPEST: Final = MAX_DEPTH + 4
"""Levels of builtins that came in another way: a file may be a part of them."""
MAX_OTHERS: Final = 20
"""Further problems that the error of a conversion carries."""
_INT = re.compile(r"[-+]?(0|[1-9][0-9]*)")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+\.[0-9]*)([eE][-+]?[0-9]+)?|[-+]?[0-9]+[eE][-+]?[0-9]+")
_NOT_FINITE = re.compile(r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)")
_PASTED = re.compile(r"^[ \xa0-]*([\w.-]+:\xa0+)?", re.MULTILINE)
"""Where text that was copied from a web page has no-break spaces, which YAML takes for letters."""
_WORDS: Final[dict[str, Any]] = {"": None, "~": None, "null": None, "Null": None, "NULL": None}
_WORDS.update({"true": True, "True": True, "TRUE": True, "false": False, "False": False, "FALSE": False})


@dataclass(frozen=True, slots=True)
class Document:
    """A parsed file with the line of each key."""

    root: dict[str, Any]
    source: str
    lines: dict[Path, int] = field(default_factory=dict)
    options: dict[Path, str] = field(default_factory=dict)
    """Key -> the option of the command line that gave its value in place of the file."""
    blank: tuple[Path, ...] = ()
    """Keys behind which the file has nothing, or only empty quotes."""
    written: dict[Path, str] = field(default_factory=dict)
    """Key -> the text of its number."""

    def overridden(self, option: str, key: str, value: Any) -> Document:
        """The document with another value at a key such as `model.hidden[0]`; missing sections are added. option: named in errors about the key.

        ConfigError if the text is not a key, or leads through a single value or beyond the end of a list.
        """
        path = _undotted(key)
        if not path or len(path) > MAX_DEPTH:
            raise ConfigError(f"{option}: {shown(key)} is not a key; write it like train.lr or model.hidden[0]")
        root = copy.deepcopy(self.root)
        section: Any = root
        for depth, part in enumerate(path):
            fits = isinstance(section, list) and part < len(section) if isinstance(part, int) else isinstance(section, dict)
            if not fits:
                raise ConfigError(_one_line(f"{option}: {key}: the file has no such place in {dotted(path[:depth])}; set that as a whole"))
            if depth == len(path) - 1:
                section[part] = value
            elif isinstance(section, dict) and section.get(part) is None:
                section[part] = {}
            section = section[part]
        added = next((path[:length] for length in range(1, len(path)) if path[:length] not in self.lines), path)
        written = {place: text for place, text in self.written.items() if place[: len(path)] != path}
        if type(value) is int:
            written[path] = str(value)
        return Document(root, self.source, self.lines, {**self.options, added: option}, self.blank, written)

    def without(self, path: Path) -> Document:
        """The document without that key, if it has it. Lines and options stay, so that errors about other keys read as before."""
        root = copy.deepcopy(self.root)
        section: Any = root
        for part in path[:-1]:
            section = section.get(part) if isinstance(section, dict) else None
        if isinstance(section, dict):
            section.pop(path[-1], None)
        return replace(self, root=root)

    def error(self, path: Path, text: str) -> ConfigError:
        """An error `file:line: key: text`, with the line of the nearest enclosing key that is in the file."""
        key = f"{dotted(path)}: " if path else ""
        error = ConfigError(_one_line(f"{self._place(path)}{key}{text}"))
        error.key = path
        return error

    def located(self, error: ConfigError) -> ConfigError:
        """The error with the file, and with the line if its text begins with a key of this document (`model.hidden must …`)."""
        text = str(error)
        if self.source and text.startswith(tuple(f"{place}:" for place in (self.source, *self.options.values()))):
            return error
        key = re.match(r"[A-Za-z_][\w-]*(\[\d+\]|\.[\w-]+)*", text)
        path = error.key or (_undotted(key[0]) if key else ())
        place = self._place(path) if path and path[0] in self.root else f"{self.source}: "
        located = ConfigError(f"{place}{text}") if self.source else error
        located.key, located.others = path, tuple(map(self.located, error.others))
        return located

    def _place(self, path: Path) -> str:
        """'job.yaml:7: ', or '--set: ' for a key that an option gave."""
        for key, option in reversed(self.options.items()):
            if path[: len(key)] == key:
                return f"{option}: "
        line = self.line(path)
        return "" if not self.source else f"{self.source}: " if line is None else f"{self.source}:{line}: "

    def line(self, path: Path) -> int | None:
        """The line of a key, or of the nearest enclosing one that is in the file."""
        while path and path not in self.lines:
            path = path[:-1]
        return self.lines.get(path)

    def to(self, type: type[T]) -> T:
        """The document as a `type`; ConfigError with file, line and key."""
        return _converted(self, self.root, type, ())


def load(path: str | FilePath, type: type[T]) -> T:
    """The file at `path` as a `type` (a msgspec struct). ConfigError as of read() and convert()."""
    return read(path).to(type)


def parse(text: str, type: type[T], source: str = "text") -> T:
    """YAML text as a `type`. source: name of the text in errors."""
    return compose(text, source).to(type)


def convert(value: Any, type: type[T], source: str = "", key: str = "") -> T:
    """Builtins (a section, an argument, a decoded message) as a `type`, as strictly as a file. key: prefix of the keys in a ConfigError."""
    prefix = tuple(key.split(".")) if key else ()
    return _converted(Document({}, source), value, type, prefix)


def read(path: str | FilePath) -> Document:
    """The untyped document in a file. ConfigError if the file cannot be read or is not a plain YAML mapping."""
    try:
        with open(path, "rb") as file:
            raw = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"{path}: cannot read: {error.strerror or error}") from None
    if len(raw) > MAX_BYTES:
        raise ConfigError(f"{path}: larger than {MAX_BYTES // 1024} KiB, the limit of a configuration file")
    return compose(decoded(raw, str(path)), str(path))


def decoded(raw: bytes | bytearray, source: str) -> str:
    """The text of a file in UTF-8, UTF-16 or Windows-1252. ConfigError for other bytes."""
    wide = "utf-16" if raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else {0: "utf-16-be", 1: "utf-16-le"}.get(raw[:2].find(0))
    try:
        return raw.decode(wide or "utf-8-sig")
    except UnicodeDecodeError as error:
        if not wide and raw.decode(errors="ignore").isascii():  # with a character of UTF-8 in it, the file is a mix of two encodings
            with contextlib.suppress(UnicodeDecodeError):
                return raw.decode("cp1252")
        line, byte = error.object[: error.start].count(10) + 1, error.object[error.start]
        raise ConfigError(f"{source}:{line}: not UTF-{16 if wide else 8} text (byte {byte:#04x}); save the file as UTF-8") from None


def compose(text: str, source: str = "text") -> Document:
    """The untyped document in `text`. ConfigError if the text is not a plain YAML mapping."""
    if len(text) > MAX_BYTES:
        raise ConfigError(f"{source}: larger than {MAX_BYTES // 1024} KiB, the limit of a configuration file")
    return _Composer(source).compose(text)


def assignment(text: str, option: str) -> tuple[str, Any]:
    """(key, value) of `KEY=VALUE`; the value is read as in a file. ConfigError names the option."""
    key, _, value = text.partition("=")
    if not _undotted(key) or not value.strip() or not value.isprintable():
        raise ConfigError(f"{option}: expected KEY=VALUE, like train.lr=0.05, got {shown(text)}")
    try:
        return key, compose(f"{key}: {value}", option).root[key]
    except ConfigError as error:
        raise ConfigError(f"{option}: {key}: {str(error).partition(': ')[2].removeprefix(f'{key}: ')}") from None


def dotted(path: Path) -> str:
    """('nodes', 'names', 2) -> 'nodes.names[2]'."""
    text = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path)
    return text.removeprefix(".")


# -- text to builtins ----------------------------------------------------------------------


class _Composer:
    """Builds builtins from parser events, and refuses at its line all YAML beyond plain data."""

    def __init__(self, source: str) -> None:
        self.source = source
        self.lines: dict[Path, int] = {}
        self.blank: list[Path] = []
        self.written: dict[Path, str] = {}

    def compose(self, text: str) -> Document:
        import yaml  # a worker reads no file, and is smaller without it

        try:
            text = _PASTED.sub(lambda found: found[0].replace("\xa0", " "), text)
            events = yaml.parse(text, Loader=yaml.SafeLoader)
            root = self._document(events)
        except yaml.MarkedYAMLError as error:
            mark = error.problem_mark or error.context_mark
            hint = "; indent with spaces, not tabs" if "character '\\t'" in str(error.problem) else ""
            raise self._error(mark, f"not YAML: {' '.join(str(error.problem or error.context).split())}{hint}") from None
        except yaml.reader.ReaderError as error:
            line = text.count("\n", 0, error.position) + 1
            raise ConfigError(f"{self.source}:{line}: not text: character {error.character!r} is not allowed") from None
        except (yaml.YAMLError, ValueError, OverflowError) as error:
            raise ConfigError(f"{self.source}: not YAML: {' '.join(str(error).split())[:200]}") from None
        return Document(root, self.source, self.lines, blank=tuple(self.blank), written=self.written)

    def _document(self, events: Iterator[Any]) -> dict[str, Any]:
        import yaml

        root: Any = None
        documents = 0
        for event in events:
            if isinstance(event, yaml.DocumentStartEvent):
                documents += 1
                if documents > 1:
                    raise self._error(event.start_mark, "a second document begins here; only one is allowed")
                first = next(events)
                if not isinstance(first, yaml.MappingStartEvent):
                    self._plain(first)
                    if self._kind(first) == "nothing":
                        break
                    raise self._error(first.start_mark, f"expected a mapping (key: value), got {self._kind(first)}")
                root = self._value(first, events, ())
        if root is None:
            raise ConfigError(f"{self.source}: the file is empty; expected a mapping (key: value)")
        return root  # type: ignore[no-any-return]

    def _value(self, event: Any, events: Iterator[Any], path: Path) -> Any:
        import yaml

        self._plain(event)
        self.lines.setdefault(path, event.start_mark.line + 1)
        if len(path) > MAX_DEPTH:
            raise self._error(event.start_mark, f"nested deeper than {MAX_DEPTH} levels")
        if isinstance(event, yaml.ScalarEvent):
            return self._scalar(event, path)
        if isinstance(event, yaml.SequenceStartEvent):
            items: list[Any] = []
            while not isinstance(event := next(events), yaml.SequenceEndEvent):
                items.append(self._value(event, events, (*path, len(items))))
            return items
        mapping: dict[str, Any] = {}
        while not isinstance(event := next(events), yaml.MappingEndEvent):
            key = self._key(event)
            inner = (*path, key)
            if key in mapping:
                raise self._error(event.start_mark, f"{dotted(inner)}: key given twice, first on line {self.lines[inner]}")
            self.lines[inner] = event.start_mark.line + 1
            mapping[key] = self._value(next(events), events, inner)
        return mapping

    def _key(self, event: Any) -> str:
        import yaml

        self._plain(event)
        if not isinstance(event, yaml.ScalarEvent):
            raise self._error(event.start_mark, f"a key must be text, got {self._kind(event)}")
        if event.value == "<<" and event.implicit[0]:
            raise self._error(event.start_mark, "merge keys (<<) are not allowed; write the values out")
        return str(event.value)

    def _scalar(self, event: Any, path: Path) -> Any:
        text = event.value
        if not text:
            self.blank.append(path)
        if not event.implicit[0]:  # quoted: text, unless the key takes only numbers
            if len(text) < 19 and (_INT.fullmatch(text) or _FLOAT.fullmatch(text)):
                self.written[path] = text
            return text
        if text in _WORDS:
            return _WORDS[text]
        if _INT.fullmatch(text):
            if len(text) > 20 or not -(2**63) <= int(text) < 2**63:
                raise self._error(event.start_mark, f"{dotted(path)}: integer of more than 64 bits")
            self.written[path] = text
            return int(text)
        if _FLOAT.fullmatch(text):
            value = float(text)
            if not math.isfinite(value):
                raise self._error(event.start_mark, f"{dotted(path)}: expected a finite number, got {text}")
            self.written[path] = text
            return value
        if _NOT_FINITE.fullmatch(text):
            raise self._error(event.start_mark, f"{dotted(path)}: expected a finite number, got {text}")
        return text

    def _plain(self, event: Any) -> None:
        """Refuse aliases, anchors and tags. Their text is not shown: it may be a password without quotes."""
        import yaml

        if isinstance(event, yaml.AliasEvent):
            raise self._error(event.start_mark, "aliases (*…) are not allowed; write the value out, or in quotes")
        if event.anchor is not None:
            raise self._error(event.start_mark, "anchors (&…) are not allowed; write the value out, or in quotes")
        if event.tag is not None:
            raise self._error(event.start_mark, "tags (!…) are not allowed; write the value in quotes")

    @staticmethod
    def _kind(event: Any) -> str:
        import yaml

        if isinstance(event, yaml.ScalarEvent):
            return "nothing" if event.implicit[0] and event.value in ("", "~", "null") else f"the text {shown(event.value)}"
        return "a list" if isinstance(event, yaml.SequenceStartEvent) else "a mapping"

    def _error(self, mark: Any, text: str) -> ConfigError:
        line = f":{mark.line + 1}" if mark is not None else ""
        return ConfigError(_one_line(f"{self.source}{line}: {text}"))


# -- builtins to types ---------------------------------------------------------------------


def _converted(document: Document, value: Any, type: type[T], path: Path) -> T:
    if (deep := _too_deep(value)) is not None:
        raise document.error((*path, *deep), f"nested deeper than {DEEPEST} levels")
    if any(problems(value, type, path)):
        value = respelt(_without_old_keys(document, value, type, path), type, document.written, path)
        raise_first([document.error(where, text) for where, text in islice(problems(value, type, path), MAX_OTHERS + 1)])
    try:
        return msgspec.convert(value, type)
    except msgspec.ValidationError as error:  # raised by a __post_init__, or by a type that problems() does not check
        text, _, at = str(error).rpartition(" - at `$")
        inner = tuple(part for part in at.rstrip("`").split(".") if part) if text else ()
        own = _undotted(text.partition(": ")[0]) if ": " in text else ()
        if own:  # the text of the check begins with its key: 'alpha: …'
            _fail(document, (*path, *inner, *own), text.partition(": ")[2])
        _fail(document, (*path, *inner), text or str(error))
    except ConfigError as error:
        raise document.located(error) from None


def _without_old_keys(document: Document, value: Any, type: Any, path: Path) -> Any:
    """A copy of the value with today's keys in place of deprecated ones. Warns of each; ConfigError for one that cannot be rewritten."""
    from fog_common.compat.aliases import KEYS

    value = _copied(value)
    for place, struct, section in sections(value, type, path):
        for key, rewrite in KEYS.get(struct, {}).items():
            if key not in section:
                continue
            if isinstance(rewrite, str) and rewrite in section:
                _fail(document, (*place, key), f"{rewrite} replaces this deprecated key; remove one of the two")
            try:
                new = {rewrite: section.pop(key)} if isinstance(rewrite, str) else rewrite(section.pop(key), section)
            except ValueError as error:
                _fail(document, (*place, key), str(error))
            section.update(new)
            instead = rewrite if isinstance(rewrite, str) else ", ".join(f"{name}: {_flow(item)}" for name, item in new.items())
            warn_operator(str(document.error((*place, key), f"this key is deprecated; write `{instead}` instead")))
    return value


def _copied(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _copied(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        items = [_copied(item) for item in value]
        return items if isinstance(value, list) else tuple(items)
    return value


def _flow(value: Any) -> str:
    """The value as YAML on one line."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key}: {_flow(item)}" for key, item in value.items()) + "}"
    return f"{value:.12g}" if isinstance(value, float) else msgspec.json.encode(value).decode()


def _too_deep(value: Any) -> Path | None:
    """The first two levels of a place below DEEPEST; None if there is none. Without recursion, as the value may come from anybody."""
    level: list[tuple[Path, Any]] = [((), value)]
    for _ in range(DEEPEST + 1):
        below: list[tuple[Path, Any]] = []
        for path, part in level:
            inner = part.items() if isinstance(part, dict) else enumerate(part) if isinstance(part, list | tuple) else ()
            below += [((*path, key if isinstance(key, int) else str(key)) if len(path) < 2 else path, item) for key, item in inner]
        if not below:
            return None
        level = below
    return level[0][0]


def _fail(document: Document, path: Path, text: str) -> NoReturn:
    raise document.error(path, text) from None


def _one_line(text: str) -> str:
    """The text with line breaks and control characters escaped, so that a hostile file cannot steer the terminal."""
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def _undotted(head: str) -> Path:
    """'nodes.names[2]' -> ('nodes', 'names', 2); () if the text is not a key."""
    if not re.fullmatch(r"[A-Za-z_][\w-]*(\[\d+\]|\.[\w-]+)*", head):
        return ()
    return tuple(int(part) if part.isdigit() else part for part in re.findall(r"[\w-]+", head))
