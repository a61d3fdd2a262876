"""Makes sense of the arguments that name samples: standard input, a file for each source, and the body of a request."""

from __future__ import annotations

import mmap
import re
import shutil
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from fog_common.errors import ConfigError
from fog_common.system.text_encoding import decode_text
from fog_common.wire.serving.deployment import Signature
from fog_learning.job.table_format import TableFormat
from foglearn.answers.video_source import refuse_videos

if TYPE_CHECKING:
    from fog_agent.worker.http.request import ParsedRequest

ALL_SOURCES: Final = ""
"""Takes the place of a source's name when one file provides the rows for all sources."""
SUFFIX_BY_MAGIC_BYTES: Final = {
    rb"\x89PNG": ".png",
    rb"\xff\xd8": ".jpg",
    rb"(?s)(RIFF|RF64)....WAVE|fLaC\0|OggS\0|ID3[\2-\4]": ".wav",
    rb"(?s)\0\0..ftyp|\x1aE\xdf\xa3|RIFF....AVI ": ".mp4",
    rb"\x93NUMPY": ".npy",
    rb"(?s)PK\x03\x04.*xl/workbook": ".xlsx",
    rb"PK\x03\x04": ".npz",
    rb"\x1f\x8b": ".csv.gz",
    rb"PAR1": ".parquet",
    rb"(\xef\xbb\xbf)?\s*\{[^\n]*\}\s*\n\s*\{": ".jsonl",
    rb"(\xef\xbb\xbf|\xff\xfe|\xfe\xff)?[\s\0]*[\[{]": ".json",
    rb"": ".csv",
}
"""Maps a pattern for the first bytes of standard input to the suffix of that format. The first match wins.

Any recording is passed on as .wav and any video as .mp4, since their readers go by the content.
"""


def parse_table_format(settings: Sequence[str]) -> TableFormat:
    """Parse the `--format KEY=VALUE` options, which say how a table file is written.

    `missing` and `not_missing` take lists of the texts that must, or must not, be read as missing values. Raises
    ConfigError for an unknown key or an invalid value.
    """
    pairs = (setting.partition("=") for setting in settings)
    try:
        return msgspec.convert(
            {key: value.split(",") if key in ("missing", "not_missing") else value for key, _, value in pairs},
            TableFormat,
            strict=False,
        )
    except msgspec.ValidationError as error:
        keys = ", ".join(TableFormat.__struct_fields__)
        raise ConfigError(
            f"--format: {error}; expected KEY=VALUE with one of the keys {keys}; see `fogctl docs tables`"
        ) from None


@contextmanager
def as_files(file_args: Sequence[str], signature: Signature) -> Iterator[tuple[Sequence[str], Callable[[str], str]]]:
    """Yield the arguments with a temporary file in place of `-`, and a function that rewords a note.

    Notes, and the errors of the block, then name standard input and --format, and not that file and the job's key.
    """
    wording = {"data.format.": "--format "}

    def reword(message: str) -> str:
        for internal, typed in wording.items():
            message = message.replace(internal, typed)
        return message

    with ExitStack() as stack:
        if list(file_args) == ["-"]:
            file_args = [_save_stdin(Path(stack.enter_context(tempfile.TemporaryDirectory()), "stdin"), signature)]
            wording[file_args[0]] = "standard input"
        try:
            yield file_args, reword
        except ConfigError as error:
            if reword(str(error)) == str(error):
                raise
            raise ConfigError(reword(str(error))) from None


def _save_stdin(file: Path, signature: Signature) -> str:
    """For a text model, each line is a text, unless the first is a header with the model's column."""
    with file.open("w+b") as stream:
        shutil.copyfileobj(sys.stdin.buffer, stream)
        stream.flush()
        content = mmap.mmap(stream.fileno(), 0) if stream.tell() else b""
    if not re.search(rb"\S", content):
        raise ConfigError("standard input is empty; pipe samples into it, or name a FILE")
    suffix = next(suffix for pattern, suffix in SUFFIX_BY_MAGIC_BYTES.items() if re.match(pattern, content))
    if signature.text and suffix == ".csv":
        first_line = decode_text(content[: 1 << 16]).partition("\n")[0]
        if signature.text.column not in re.split("[,;\t]", first_line.replace('"', "").strip()):
            suffix = ".txt"
    return str(file.rename(file.with_suffix(suffix)))


def is_single_file(file_args: Sequence[str]) -> bool:
    return len(file_args) == 1 and (Path(file_args[0]).expanduser().exists() or "=" not in file_args[0])


def parse_source_files(file_args: Sequence[str], sources: Collection[str]) -> dict[str, Path]:
    """Map each source to its file, given either one FILE or NAME=FILE for each source.

    A single file is returned under ALL_SOURCES. Raises ConfigError for any other form.
    """
    refuse_videos(file_args)
    if is_single_file(file_args):
        return {ALL_SOURCES: Path(file_args[0]).expanduser()}
    if not sources:
        raise ConfigError("the model does not take a separate file for each source; give it one FILE")
    paths: dict[str, Path] = {}
    for argument in file_args:
        name, _, file = argument.partition("=")
        if name not in sources or not file or name in paths:
            raise ConfigError(
                f"{argument}: expected one file for each source, as NAME=FILE; "
                f"the model has the sources {', '.join(sources)}"
            )
        paths[name] = Path(file).expanduser()
    return paths


def read_request_file(file: Path, signature: Signature) -> ParsedRequest | None:
    """Parse a file that holds the body of an HTTP request, or return None for any other. Raises ConfigError."""
    if file.suffix.lower() != ".json":
        return None
    from fog_agent.worker.http.request import parse_request
    from fog_agent.worker.request_errors import HttpError

    try:
        content = decode_text(file.read_bytes()).encode()
        return parse_request(content, signature=signature) if re.search(rb'"inputs"\s*:\s*\[', content) else None
    except OSError:  # the caller next tries to load the file as data, and reports the error then
        return None
    except HttpError as error:
        raise ConfigError(f"{file}: {error}") from None
