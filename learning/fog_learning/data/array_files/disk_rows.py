"""Read the rows of a large array from its npz file on demand, so that training need not hold it in memory.

Rows are read by offset instead of being memory-mapped, because mapped pages count against the memory limit that the
node's agent enforces, and rewriting a mapped file kills the process.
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

from fog_common.files.folder import FolderFileStore
from fog_common.files.store import disk_space_error
from fog_learning.array_type import Array
from fog_learning.data.arrays import check_fits_float32
from fog_learning.data.errors import DataError
from fog_learning.data.lazy import iter_row_blocks, lazy_rows

LOCAL_HEADER: Final = struct.Struct("<26xHH")
"""The local header of a zip member, reduced to the lengths of the two fields that precede its content."""
CHUNK_BYTES: Final = 1 << 20


class DiskRowReader:
    """Reads rows by index from one array of an npz file, as a `RowReader`. Call `open` before `read`.

    Args:
        location: The name of the array in error messages.
        shape: The stored shape.
        dtype: The stored dtype.
        convert: A function that is applied to every batch of rows after reading.
    """

    augments = False

    def __init__(
        self, location: str, shape: tuple[int, ...], dtype: np.dtype[Any], convert: Callable[[Array], Array]
    ) -> None:
        self._location = location
        self._shape = shape
        self._stored_dtype = dtype
        self._convert = convert
        empty_batch = convert(np.empty((0, *shape[1:]), dtype))
        self.row_shape = tuple[int, ...](empty_batch.shape[1:])
        self.dtype = empty_batch.dtype

    def open(self, archive: zipfile.ZipFile, member: zipfile.ZipInfo, header_bytes: int) -> None:
        """Verify the member's checksum and values. A compressed member is unpacked into an anonymous temporary file.

        `header_bytes` is the size of the npy header, which precedes the values in the member.

        Raise `DataError` for bad values or a full disk. Errors of `zipfile` are passed on.
        """
        assert archive.fp is not None
        with archive.open(member) as content:
            if member.compress_type == zipfile.ZIP_STORED:
                while content.read(CHUNK_BYTES):  # zipfile verifies the checksum on reaching the end
                    pass
                self._fd = os.dup(archive.fp.fileno())
                field_lengths = LOCAL_HEADER.unpack(os.pread(self._fd, LOCAL_HEADER.size, member.header_offset))
                self._data_offset = member.header_offset + LOCAL_HEADER.size + sum(field_lengths) + header_bytes
            else:
                # Prefer /var/tmp, since /tmp may be held in memory.
                folder = os.environ.get("TMPDIR") or (
                    "/var/tmp" if os.access("/var/tmp", os.W_OK) else tempfile.gettempdir()
                )
                if reason := disk_space_error(FolderFileStore(Path(folder)), member.file_size):
                    raise DataError(
                        f"{self._location} cannot be unpacked into {folder} ({reason}); "
                        "write it with numpy.savez, or set $TMPDIR",
                        "an array cannot be unpacked; write it with numpy.savez, or set $TMPDIR",
                    )
                with tempfile.TemporaryFile(dir=folder) as unpacked_file:
                    shutil.copyfileobj(content, unpacked_file, CHUNK_BYTES)
                    self._fd = os.dup(unpacked_file.fileno())
                    self._data_offset = header_bytes
        weakref.finalize(self, os.close, self._fd)
        self._mtime_ns = os.fstat(self._fd).st_mtime_ns
        if self.dtype.kind == "f":
            checked_rows = 0
            for block in iter_row_blocks(lazy_rows(self, self._shape[0])):
                check_fits_float32(self._location, block, checked_rows)
                checked_rows += len(block)

    def read(self, rows: Array, seeds: Array | None = None) -> Array:
        """Read the rows with these indices. `seeds` is ignored, since this reader does not augment."""
        x = np.empty((len(rows), *self._shape[1:]), self._stored_dtype)
        row_bytes = x[:1].nbytes
        buffer = x.reshape(-1).view(np.uint8).data
        bytes_read = 0
        # Read each run of consecutive rows at once. No index follows -2, so the first row always starts a run.
        run_starts = np.flatnonzero(np.diff(rows, prepend=-2) != 1).tolist()
        for first, end in pairwise([*run_starts, len(rows)]):
            # Within this run, byte i of the buffer comes from byte `offset + i` of the file.
            offset = self._data_offset + (int(rows[first]) - first) * row_bytes
            while bytes_read < end * row_bytes:
                count = os.preadv(self._fd, [buffer[bytes_read : end * row_bytes]], offset + bytes_read)
                if not count:
                    break
                bytes_read += count
        if bytes_read != x.nbytes or os.fstat(self._fd).st_mtime_ns != self._mtime_ns:
            raise DataError(
                f"{self._location} was overwritten while the job was reading it; "
                "write new data to another file, and rename that",
                "a file was overwritten while the job was reading it; write new data to another file, and rename that",
            )
        return self._convert(x)
