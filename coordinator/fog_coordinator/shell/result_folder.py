"""Results of ended jobs in one folder, durable before a job is shown as ended: `{job}.safetensors` and `{job}.json`, and
`{job}.{round}.safetensors` for each earlier round that the job keeps. With a shared store, results lie only among the stored files.

The weights stay bare, because they are known by their digest; the JSON file names the format version of all files of the job.
"""

from __future__ import annotations

import logging
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
from blake3 import blake3

from fog_common.buffers import map_file
from fog_common.compat.formats import FORMAT, FormatError, check_json_format
from fog_common.errors import ConfigError
from fog_common.files.folder import FileFolder
from fog_common.system.durable_files import write_durably
from fog_coordinator.state.jobs.job_table import JobTable

log = logging.getLogger(__name__)


class Results:
    """The folder `results` in the coordinator's state."""

    def __init__(self, folder: Path) -> None:
        """folder: in the state folder."""
        self.folder = folder
        self._files = FileFolder.under(folder.parent)
        try:
            folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"state_dir: cannot use {folder}: {error.strerror}; choose a folder that this user may write") from None

    def save(self, job: str, weights: bytes | memoryview | None, figures: dict[str, Any], stored: str = "") -> None:
        """Durable when it returns. stored: digest of the weights, if the store of files has them. OSError if the disk is full."""
        self._make_room(job)
        if weights is not None and not (stored and self._link(job, stored)):
            write_durably(self.folder / _file(job), weights)
        write_durably(self.folder / f"{job}.json", msgspec.json.format(msgspec.json.encode({"format": FORMAT, **figures}), indent=1))

    def keep(self, job: str, number: int, weights: bytes | memoryview) -> None:
        """The model of an earlier round, durable when it returns. OSError if the disk is full."""
        self._make_room(job)
        write_durably(self.folder / _file(job, number), weights)

    def share(self, job: str, number: int, digest: str) -> None:
        """Make weights a stored file, by a hard link if possible. number: an earlier round; 0: the result's.

        OSError if they are missing or the disk is full; ValueError if the digest is not a hash.
        """
        if self._files.size(digest) is None:
            self._files.folder.mkdir(exist_ok=True)
            try:
                os.link(self.folder / _file(job, number), self._files.path(digest))
            except OSError:
                with (self.folder / _file(job, number)).open("rb") as file:
                    self._files.put(map_file(file))

    def claims(self, book: JobTable, shared: bool) -> Iterator[str]:
        """Digests of the results that must stay among the stored files: those that are not here too, and with a shared store all."""
        for job in book.jobs:
            for number, digest in {0: job.digest, **job.kept}.items():
                if digest and (shared or not self._is_link(job.id, number, digest)):
                    yield digest

    def share_all(self) -> None:
        """Make all weights here stored files, by the digests of their bytes. OSError."""
        stored = {self._files.path(name).stat().st_ino for name in self._files.names()}
        for path in self.folder.glob("[!.]*.safetensors"):
            if path.stat().st_ino not in stored:
                self.share(path.stem, 0, blake3().update_mmap(path).hexdigest())

    def _is_link(self, job: str, number: int, digest: str) -> bool:
        try:
            return self._files.path(digest).samefile(self.folder / _file(job, number))
        except (OSError, ValueError):
            return False

    def forget(self, job: str) -> None:
        """Remove the files of a job, also those that were not written to their end. Those of an unknown format version stay."""
        if (error := self._unknown_format(job)) is not None:
            log.warning("a result is not removed job=%s why=%s", job, error)
            return
        for path in [*self.folder.glob(f"{job}.*"), *self.folder.glob(f".{job}.*")]:
            path.unlink(missing_ok=True)

    def _unknown_format(self, job: str) -> FormatError | None:
        path = self.folder / f"{job}.json"
        try:
            check_json_format(str(path), path.read_bytes())
        except FormatError as error:
            return error
        except OSError:
            pass
        return None

    def _make_room(self, job: str) -> None:
        """Move a result of an unknown format version with this job's name into a folder of its own; its JSON file goes last."""
        if (error := self._unknown_format(job)) is not None:
            aside = Path(tempfile.mkdtemp(prefix=f"unknown-format_{job}_", dir=self.folder))
            for path in sorted(self.folder.glob(f"{job}.*"), key=lambda path: path.suffix == ".json"):
                path.rename(aside / path.name)
            log.warning("a new job has the name of a stored result, which is moved job=%s to=%s why=%s", job, aside, error)

    def _link(self, job: str, digest: str) -> bool:
        """Whether the weights are a second name of a stored file now; not without that file, or without hard links."""
        try:
            (self.folder / _file(job)).unlink(missing_ok=True)
            os.link(self._files.path(digest), self.folder / _file(job))
        except OSError:
            return False
        return True


def _file(job: str, number: int = 0) -> str:
    return f"{job}.{number}.safetensors" if number else f"{job}.safetensors"
