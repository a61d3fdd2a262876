"""Find files that have the same bytes. A model that is tested on a copy of a training file looks better than it is."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from blake3 import blake3

_SAMPLE_BYTES: Final = 4096


def equal_files(files: Iterable[Path]) -> list[list[Path]]:
    """Return each set of two or more, in the order of `files`. Only a file that may have a copy is read whole."""
    groups = [list(files)]
    for key_of in (_size, _middle, _digest):
        by_key: dict[Hashable, list[Path]] = {}
        for number, group in enumerate(groups):
            for file in group:
                with suppress(OSError):  # its reader reports that
                    if key := key_of(file):
                        by_key.setdefault((number, key), []).append(file)
        groups = [group for group in by_key.values() if len(group) > 1]
    return groups


def _size(file: Path) -> int:
    """It is 0 for a pipe, which must not be opened."""
    return file.stat().st_size


def _middle(file: Path) -> bytes:
    with file.open("rb") as stream:
        stream.seek(_size(file) // 2)
        return blake3(stream.read(_SAMPLE_BYTES)).digest()


def _digest(file: Path) -> bytes:
    return blake3().update_mmap(file).digest()
