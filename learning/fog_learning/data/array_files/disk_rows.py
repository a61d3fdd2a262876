"""Rows of a large array that stay in their npz file.

They are read by position instead of being mapped: mapped pages count against the agent's `memory_mb`, and a mapped file that is rewritten kills
the process.
"""

from __future__ import annotations

import os
import shutil
import struct
import tempfile
import weakref
import zipfile
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import numpy as np

from fog_common.files.folder import FileFolder
from fog_common.files.store import lack_of_room
from fog_learning.data.arrays import check_values
from fog_learning.data.errors import DataError
from fog_learning.data.lazy import blocks, lazy_rows

Array = np.ndarray[Any, Any]
LOCAL_HEADER: Final = struct.Struct("<26xHH")
"""Of a member of a zip file: the lengths of the two fields that lie before its content."""
PIECE_BYTES: Final = 1 << 20


class DiskRows:
    """A RowReader, once it is opened. where: names the array in errors. shape, dtype: as stored. convert: is applied to all rows that are read."""

    augments = False

    def __init__(self, where: str, shape: tuple[int, ...], dtype: np.dtype[Any], convert: Callable[[Array], Array]) -> None:
        self._where, self._shape, self._stored, self._convert = where, shape, dtype, convert
        none = convert(np.empty((0, *shape[1:]), dtype))
        self.row_shape, self.dtype = tuple[int, ...](none.shape[1:]), none.dtype

    def open(self, archive: zipfile.ZipFile, member: zipfile.ZipInfo, header_bytes: int) -> None:
        """Check the member's checksum and values. A compressed one is unpacked into a file without a name. DataError, and the errors of zipfile."""
        assert archive.fp is not None
        with archive.open(member) as content:
            if member.compress_type == zipfile.ZIP_STORED:
                while content.read(PIECE_BYTES):
                    pass
                self._file = os.dup(archive.fp.fileno())
                fields = LOCAL_HEADER.unpack(os.pread(self._file, LOCAL_HEADER.size, member.header_offset))
                self._start = member.header_offset + LOCAL_HEADER.size + sum(fields) + header_bytes
            else:
                folder = os.environ.get("TMPDIR") or ("/var/tmp" if os.access("/var/tmp", os.W_OK) else tempfile.gettempdir())  # /tmp may be memory
                if why := lack_of_room(FileFolder(Path(folder)), member.file_size):
                    raise DataError(
                        f"{self._where} cannot be unpacked into {folder} ({why}); write it with numpy.savez, or set $TMPDIR",
                        "an array cannot be unpacked; write it with numpy.savez, or set $TMPDIR",
                    )
                with tempfile.TemporaryFile(dir=folder) as copy:
                    shutil.copyfileobj(content, copy, PIECE_BYTES)
                    self._file, self._start = os.dup(copy.fileno()), header_bytes
        weakref.finalize(self, os.close, self._file)
        self._written, done = os.fstat(self._file).st_mtime_ns, 0
        for block in blocks(lazy_rows(self, self._shape[0])) if self.dtype.kind == "f" else ():
            check_values(self._where, block, done)
            done += len(block)

    def read(self, rows: Array, seeds: Array | None = None) -> Array:
        x = np.empty((len(rows), *self._shape[1:]), self._stored)
        size, raw, got = x[:1].nbytes, x.reshape(-1).view(np.uint8).data, 0
        for first, end in pairwise([*np.flatnonzero(np.diff(rows, prepend=-2) != 1).tolist(), len(rows)]):  # runs of consecutive rows
            offset = self._start + (int(rows[first]) - first) * size
            while got < end * size and (count := os.preadv(self._file, [raw[got : end * size]], offset + got)):
                got += count
        if got != x.nbytes or os.fstat(self._file).st_mtime_ns != self._written:
            raise DataError(
                f"{self._where} was overwritten while the job was reading it; write new data to another file, and rename that",
                "a file was overwritten while the job was reading it; write new data to another file, and rename that",
            )
        return self._convert(x)
