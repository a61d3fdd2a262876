"""Read a text file in blocks of complete lines, whatever its compression, encoding and line ends.

The readers of CSV and JSON Lines training data build on this. Guesses about the encoding are appended to `notes`, for
the user. A `DataError` takes two texts: the full one, and one without values or file names, which a node with private
data reports instead. `public` marks a single text as fit for both purposes.
"""

from __future__ import annotations

import codecs
import gzip
import io
import re
import zlib
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import IO, Final, cast

from fog_common.disclosure import public
from fog_common.wire.data.recorded_tables import is_recording
from fog_learning.data.errors import UNREADABLE_MESSAGE, DataError
from fog_learning.data.tables.reader import source

_BOMS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_CP1252_BY_SURROGATE: Final = {
    0xDC00 + byte: bytes([byte]).decode("cp1252", "ignore") or chr(byte) for byte in range(128, 256)
}
"""Maps the surrogate that `surrogateescape` produces for an invalid UTF-8 byte to its Windows-1252 character."""
_OTHER_FORMATS: Final = {
    b"PK\x03\x04": "a workbook or a zip archive",
    b"PAR1\x15": "a Parquet file",
    b"\xd0\xcf\x11\xe0": "an old Excel workbook",
}
_MEASURED_BLOCK_BYTES: Final = 1 << 18
_NULS: Final = re.compile("\0+")


def read_text_blocks(
    file: Path, encoding: str | None, size: int, notes: list[str]
) -> Generator[tuple[int, str], None, None]:
    """Yield the number of the first line and the text of each block of about `size` characters.

    Every line ends in a newline, except perhaps the last. A run of NUL characters, as a power loss leaves in a file, is
    collapsed into one.
    """
    line = 1
    incomplete_line = ""
    try:
        with open_maybe_gzip(file) as stream:
            codec = _detect_encoding(file, stream.read(1024), encoding, notes)
            stream.seek(0)
            may_be_cp1252 = codec == "utf-8-sig" or (encoding is None and codec == "utf-8")
            lines = io.TextIOWrapper(stream, codec, "surrogateescape" if may_be_cp1252 else "strict")
            while chunk := lines.read(size):
                if stream.tell() > source.MAX_TABLE_BYTES and not is_recording([file]):
                    source.check_limit(file, stream.tell(), source.MAX_TABLE_BYTES, "bytes when it is unpacked")
                needs_repair = may_be_cp1252 and not chunk.isascii()
                text = incomplete_line + (_repair_as_cp1252(chunk, notes) if needs_repair else chunk)
                if "\0" in text:
                    text = _NULS.sub("\0", text)
                end = text.rfind("\n") + 1
                source.check_limit(
                    f"{file}, line {line}",
                    text.find("\n") if end else len(text),
                    source.MAX_LINE_CHARS,
                    "characters",
                    "correct the line",
                )
                text, incomplete_line = text[:end], text[end:]
                if text:
                    yield line, text
                    line += text.count("\n")
            if incomplete_line:
                yield line, incomplete_line
    except UnicodeError as error:
        reason = getattr(error, "reason", error)
        raise DataError(
            f"{file} is not {codec} text in or after line {line} ({reason}); "
            "set data.format.encoding, or save it as UTF-8",
            "a file has another encoding than expected; set data.format.encoding, or save it as UTF-8",
        ) from None
    except (OSError, EOFError, zlib.error) as error:
        raise _unreadable_error(file, error) from None


def measure_lines(file: Path, min_row_bytes: int, max_other_bytes: int | None = None) -> Iterator[source.Size]:
    """Yield the size of each block of a text file, without decoding it.

    Every line counts as a row, unless the block is too short for so many, as it is if most of its lines are empty.
    Whatever a row has beyond `max_other_bytes` counts as text that will be kept. With None, nothing does.
    """
    import numpy as np

    try:
        with open_maybe_gzip(file) as stream:
            while block := stream.read(_MEASURED_BLOCK_BYTES):
                line_end = ord("\n") if b"\n" in block else ord("\r")
                codes = np.frombuffer(block, np.uint8)
                lines = int(np.count_nonzero(codes == line_end))
                text_bytes = 0
                if max_other_bytes is not None and len(block) > lines * max_other_bytes:
                    # The zero bytes of UTF-16, and those that a power loss leaves, are not kept.
                    text_bytes = max(0, int(np.count_nonzero(codes)) - (lines + 1) * max_other_bytes)
                yield source.Size(min(lines, len(block) // min_row_bytes + 1), text_bytes, len(block))
    except (OSError, EOFError, zlib.error) as error:
        raise _unreadable_error(file, error) from None


def _unreadable_error(file: Path, error: Exception) -> DataError:
    return DataError(f"{file} cannot be read: {getattr(error, 'strerror', None) or error}", UNREADABLE_MESSAGE)


def open_maybe_gzip(file: Path) -> IO[bytes]:
    """Open a plain or gzip file. Its first bytes decide, since browsers unpack some files and leave their names."""
    with file.open("rb") as stream:
        if stream.read(2) != b"\x1f\x8b":
            return file.open("rb")
    return cast("IO[bytes]", gzip.open(file))


def _detect_encoding(file: Path, head: bytes, encoding: str | None, notes: list[str]) -> str:
    if other_format := next((name for magic, name in _OTHER_FORMATS.items() if head.startswith(magic)), None):
        raise DataError(
            f"{file} is not text but {other_format}; give it the suffix of its format, or save it as CSV",
            "a file is not text; give it the suffix of its format, or save it as CSV",
        )
    codec = next((name for bom, name in _BOMS if head.startswith(bom)), None)
    if codec is None and encoding is not None:
        try:
            "".encode(encoding)  # raises if there is no such text encoding
        except (LookupError, ValueError):
            raise DataError(
                public(
                    f"data.format.encoding: {encoding!r} is not known; usual ones are utf-8, utf-16 and windows-1252"
                )
            ) from None
        if codecs.lookup(encoding).name != "utf-16":  # for plain "utf-16", the byte order is still to be guessed
            return encoding
    if codec is None:
        # Without a byte order mark, UTF-16 shows as zero bytes at only the even or only the odd offsets.
        head = head.rstrip(b"\0")
        even_zeros = head[::2].count(0)
        odd_zeros = head[1::2].count(0)
        if max(even_zeros, odd_zeros) <= len(head) / 4 or min(even_zeros, odd_zeros) > len(head) / 16:
            codec = "utf-8"
        elif even_zeros > odd_zeros:
            codec = "utf-16-be"
        else:
            codec = "utf-16-le"
    if not codec.startswith("utf-8"):
        notes.append(f"the text is read as {codec[:6].upper()}")
    return codec


def _repair_as_cp1252(text: str, notes: list[str]) -> str:
    """Reinterpret the bytes that are not valid UTF-8 as Windows-1252."""
    try:
        text.encode()
    except UnicodeEncodeError:
        notes.append("the text is not UTF-8, and is read as Windows-1252 (data.format.encoding overrides this)")
        return text.translate(_CP1252_BY_SURROGATE)
    return text
