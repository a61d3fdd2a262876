"""Caches the results of experiments' runs on disk, one MessagePack file each, so that an experiment can resume.

A file's name is a digest of everything that its result depends on: the call, foglearn's source, the versions of the
numerical libraries, and the data files. A result from different settings, code or data is therefore never found.
"""

from __future__ import annotations

import contextlib
import os
import platform
import time
from collections.abc import Iterable, Sequence
from importlib import import_module, metadata
from pathlib import Path
from typing import Final

import msgspec
from blake3 import blake3

from fog_sim.runs.call import RunResult

PACKAGES: Final = ("fog_common", "fog_learning", "fog_agent", "fog_coordinator", "fog_sim")
LIBRARIES: Final = ("torch", "numpy", "scipy", "scikit-learn", "ortools", "clarabel", "pillow", "msgspec")
RETENTION_S: Final = 30 * 86_400
"""Age at which the result of an experiment that was never resumed is removed."""


class RunStore:
    """A folder of cached results, which several processes may share."""

    def __init__(self, folder: Path, data: Sequence[Path] = (), source: Sequence[Path] = ()) -> None:
        """Open the store, or raise OSError if its folder cannot be created.

        Args:
            folder: Where the results are kept.
            data: The files or folders that the runs read. They are compared by size and modification time.
            source: The folders of the code, by default those of PACKAGES. They are compared by content.
        """
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self._source = _list_files(source or package_folders(PACKAGES))
        self._source_stats = _file_stats(self._source)
        versions = [platform.machine(), platform.python_version(), *map(_library_version, LIBRARIES)]
        context = (_content_digests(self._source), versions, _file_stats(_list_files(data)))
        self._context_digest = blake3(repr(context).encode()).digest()

    def get(self, call: str) -> RunResult | None:
        """Return the result of a call, or None if it is missing or damaged."""
        try:
            digest, body = msgspec.msgpack.decode(self._path(call).read_bytes(), type=tuple[bytes, bytes])
            return msgspec.msgpack.decode(body, type=RunResult) if blake3(body).digest() == digest else None
        except (OSError, msgspec.DecodeError):
            return None

    def put(self, call: str, result: RunResult) -> None:
        """Store a result, or raise OSError.

        Nothing is stored if the source has changed since the store was opened, because a module that was imported late
        could be of either version.
        """
        if _file_stats(self._source) == self._source_stats:
            body = msgspec.msgpack.encode(result)
            self.folder.mkdir(parents=True, exist_ok=True)
            self._path(call).write_bytes(msgspec.msgpack.encode((blake3(body).digest(), body)))

    def discard(self, calls: Iterable[str]) -> None:
        """Remove the results of these calls, any older than RETENTION_S, and the folder if that leaves it empty."""
        paths = set(map(self._path, calls))
        for path in self.folder.glob("*.run"):
            with contextlib.suppress(OSError):
                if path in paths or path.stat().st_mtime < time.time() - RETENTION_S:
                    path.unlink()
        with contextlib.suppress(OSError):
            self.folder.rmdir()

    def _path(self, call: str) -> Path:
        return self.folder / f"{blake3(self._context_digest + call.encode()).hexdigest()}.run"


def source_digest(packages: Sequence[str]) -> str:
    """Return a digest of the Python files of these packages, which does not depend on where they are installed."""
    files = _list_files(package_folders(packages))
    # foglearn/share holds the examples that a wheel bundles.
    python_files = [file for file in files if file.suffix == ".py" and "/foglearn/share/" not in str(file)]
    return blake3(repr(_content_digests(python_files)).encode()).hexdigest()


def cache_folder(name: str) -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "foglearn" / name


def package_folders(packages: Sequence[str]) -> list[Path]:
    return [Path(import_module(name).__path__[0]) for name in packages]


def _content_digests(files: Sequence[Path]) -> list[tuple[str, bytes]]:
    return [(file.name, blake3(file.read_bytes()).digest()) for file in files]


def _list_files(roots: Sequence[Path]) -> list[Path]:
    paths = (path for root in roots for path in (root, *sorted(root.rglob("*"))))
    return [
        path for path in paths if path.is_file() and "__pycache__" not in path.parts and not path.name.startswith(".")
    ]


def _file_stats(files: Sequence[Path]) -> list[tuple[str, int, int]]:
    """Return the path, size and modification time of each file that exists."""
    stats = []
    for file in files:
        with contextlib.suppress(OSError):
            status = file.stat()
            stats.append((os.path.abspath(file), status.st_size, status.st_mtime_ns))
    return stats


def _library_version(library: str) -> str:
    try:
        return metadata.version(library)
    except metadata.PackageNotFoundError:
        return ""
