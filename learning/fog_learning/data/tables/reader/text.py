"""Reads a text file in blocks of complete lines, whatever its compression, encoding and line ends."""

from __future__ import annotations

import codecs
import gzip
import io
import re
import zlib
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import IO, Final, cast

from fog_common.disclosure import public
from fog_common.system.text_encoding import find_encoding
from fog_learning.data.errors import UNREADABLE_MESSAGE, DataError
from fog_learning.data.tables.reader import source
from fog_learning.job.table_format import TableFormat

_OTHER_FORMATS: Final = {
    b"PK\x03\x04": "a workbook or a zip archive",
    b"PAR1\x15": "a Parquet file",
    b"\xd0\xcf\x11\xe0": "an old Excel workbook",
}
_MEASURED_BLOCK_BYTES: Final = 1 << 18
_HEAD_BYTES: Final = 1 << 16
_MAX_HEAD_LINES: Final = 1_000_000
"""How far the first rows are looked for among empty lines."""
_NULS: Final = re.compile("\0+")


def read_text_blocks(
    file: Path, encoding: str | None, size: int, notes: list[str]
) -> Generator[tuple[int, str], None, None]:
    """Yield the number of the first line and the text of each block of about `size` bytes.

    Every line ends in a newline, except perhaps the last. A run of NUL characters, as a power loss leaves in a file, is
    collapsed into one.
    """
    line = 1
    incomplete_line = ""
    try:
        for chunk in _decoded_chunks(file, encoding, size, notes):
            text = incomplete_line + chunk
            if "\0" in text:
                text = _NULS.sub("\0", text)
            end = text.rfind("\n") + 1
            first_line_chars = text.find("\n") if end else len(text)
            source.check_limit(
                f"{file}, line {line}", first_line_chars, source.MAX_LINE_CHARS, "characters", "correct the line"
            )
            text, incomplete_line = text[:end], text[end:]
            if text:
                yield line, text
                line += text.count("\n")
    except UnicodeError as error:
        remedy = "set data.format.encoding, or save it as UTF-8"
        raise DataError(
            f"{file} is not {getattr(error, 'encoding', encoding)} text in or after line {line}; {remedy}",
            f"a file has another encoding than expected; {remedy}",
        ) from None
    if incomplete_line:
        yield line, incomplete_line


def _decoded_chunks(file: Path, encoding: str | None, size: int, notes: list[str]) -> Iterator[str]:
    """Yield the text with its line ends as newlines. While it is all ASCII, the encoding stays open."""
    try:
        "".encode(encoding or "ascii")  # raises if there is no such text encoding
    except (LookupError, ValueError):
        raise DataError(
            public(f"data.format.encoding: {encoding!r} is not known; usual ones are utf-8, utf-16 and windows-1252")
        ) from None
    codec = ""
    with _reading(file) as stream:
        newlines = io.IncrementalNewlineDecoder(None, translate=True)
        while block := stream.read(size):
            while block[-1] > 127 and len(block) < size + 1000 and (rest := stream.read(4)):  # whole characters
                block += rest
            if not codec:
                _check_is_text(file, block)
            if not codec or (codec == "ascii" and not block.isascii()):
                codec = find_encoding(block, encoding)
                decoder = codecs.getincrementaldecoder(codec)()
                if codec not in (encoding, "ascii", "utf_8_sig"):
                    name = codec[:6].upper().replace("_", "-") if codec.startswith("utf") else "Windows-1252"
                    notes.append(f"the text is read as {name} (data.format.encoding overrides this)")
            yield newlines.decode(decoder.decode(block))
        if codec:
            yield newlines.decode(decoder.decode(b"", True), True)


def read_first_lines(file: Path, format: TableFormat) -> list[str]:
    """Return the lines below `skip_rows`, as many as show what a file holds."""
    lines: list[str] = []
    with closing(read_text_blocks(file, format.encoding, _HEAD_BYTES, [])) as texts:
        for first_line, text in texts:
            block_lines = text.removesuffix("\n").split("\n")[max(0, (format.skip_rows or 0) + 1 - first_line) :]
            lines += [line.strip("\0\x1a") for line in block_lines]
            if sum(map(bool, lines)) >= 8 or (len(lines) > _MAX_HEAD_LINES and any(lines)):
                break
            source.check_limit(file, len(lines), _MAX_HEAD_LINES, "empty lines at its start", "remove them")
    return lines


def measure_lines(file: Path, min_row_bytes: int, max_other_bytes: int | None = None) -> Iterator[source.Size]:
    """Yield the size of each block of a text file, without decoding it.

    Every line counts as a row, unless the block is too short for so many, as it is if most of its lines are empty.
    Whatever a row has beyond `max_other_bytes` counts as text that will be kept. With None, nothing does.
    """
    import numpy as np

    with _reading(file) as stream:
        while block := stream.read(_MEASURED_BLOCK_BYTES):
            line_end = ord("\n") if b"\n" in block else ord("\r")
            codes = np.frombuffer(block, np.uint8)
            lines = int(np.count_nonzero(codes == line_end))
            text_bytes = 0
            if max_other_bytes is not None and len(block) > lines * max_other_bytes:
                # The zero bytes of UTF-16, and those that a power loss leaves, are not kept.
                text_bytes = max(0, int(np.count_nonzero(codes)) - (lines + 1) * max_other_bytes)
            yield source.Size(min(lines, len(block) // min_row_bytes + 1), text_bytes, len(block))


@contextmanager
def _reading(file: Path) -> Iterator[IO[bytes]]:
    try:
        with open_maybe_gzip(file) as stream:
            yield stream
    except (OSError, EOFError, zlib.error) as error:
        reason = getattr(error, "strerror", None) or error
        raise DataError(f"{file} cannot be read: {reason}", UNREADABLE_MESSAGE) from None


def open_maybe_gzip(file: Path) -> IO[bytes]:
    """Open a plain or gzip file. Its first bytes decide, since browsers unpack some files and leave their names."""
    with file.open("rb") as stream:
        if stream.read(2) != b"\x1f\x8b":
            return file.open("rb")
    return cast("IO[bytes]", gzip.open(file))


def _check_is_text(file: Path, head: bytes) -> None:
    if other_format := next((name for magic, name in _OTHER_FORMATS.items() if head.startswith(magic)), None):
        raise DataError(
            f"{file} is not text but {other_format}; give it the suffix of its format, or save it as CSV",
            "a file is not text; give it the suffix of its format, or save it as CSV",
        )
