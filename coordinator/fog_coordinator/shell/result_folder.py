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
from fog_common.files.folder import FolderFileStore
from fog_common.system.durable_files import write_durably
from fog_coordinator.state.jobs.job_table import JobTable

log = logging.getLogger(__name__)


class ResultFolder:
    """The folder `results` in the coordinator's state."""

    def __init__(self, folder: Path) -> None:
        """folder: in the state folder."""
        self.folder = folder
        self._files = FolderFileStore.in_state_dir(folder.parent)
        try:
            folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(
                f"state_dir: cannot use {folder}: {error.strerror}; choose a folder that this user may write"
            ) from None

    def save(
        self, job: str, weights: bytes | memoryview | None, metadata: dict[str, Any], stored_digest: str = ""
    ) -> None:
        """Durable when it returns. stored: digest of the weights, if the store of files has them. OSError if the disk is full."""
        self._move_unknown_format_aside(job)
        if weights is not None and not (stored_digest and self._link_from_store(job, stored_digest)):
            write_durably(self.folder / _weights_filename(job), weights)
        write_durably(
            self.folder / f"{job}.json",
            msgspec.json.format(msgspec.json.encode({"format": FORMAT, **metadata}), indent=1),
        )

    def save_round(self, job: str, round_number: int, weights: bytes | memoryview) -> None:
        """The model of an earlier round, durable when it returns. OSError if the disk is full."""
        self._move_unknown_format_aside(job)
        write_durably(self.folder / _weights_filename(job, round_number), weights)

    def link_into_store(self, job: str, round_number: int, digest: str) -> None:
        """Make weights a stored file, by a hard link if possible. number: an earlier round; 0: the result's.

        OSError if they are missing or the disk is full; ValueError if the digest is not a hash.
        """
        if self._files.size(digest) is None:
            self._files.folder.mkdir(exist_ok=True)
            try:
                os.link(self.folder / _weights_filename(job, round_number), self._files.path(digest))
            except OSError:
                with (self.folder / _weights_filename(job, round_number)).open("rb") as file:
                    self._files.put(map_file(file))

    def claimed_digests(self, job_table: JobTable, has_shared_store: bool) -> Iterator[str]:
        """Digests of the results that must stay among the stored files: those that are not here too, and with a shared store all."""
        for job in job_table.jobs:
            for round_number, digest in {0: job.digest, **job.kept_digests}.items():
                if digest and (has_shared_store or not self._is_link(job.id, round_number, digest)):
                    yield digest

    def link_all_into_store(self) -> None:
        """Make all weights here stored files, by the digests of their bytes. OSError."""
        stored_inodes = {self._files.path(name).stat().st_ino for name in self._files.names()}
        for path in self.folder.glob("[!.]*.safetensors"):
            if path.stat().st_ino not in stored_inodes:
                self.link_into_store(path.stem, 0, blake3().update_mmap(path).hexdigest())

    def _is_link(self, job: str, round_number: int, digest: str) -> bool:
        try:
            return self._files.path(digest).samefile(self.folder / _weights_filename(job, round_number))
        except (OSError, ValueError):
            return False

    def delete(self, job: str) -> None:
        """Remove the files of a job, also those that were not written to their end. Those of an unknown format version stay."""
        if (error := self._format_error(job)) is not None:
            log.warning("a result is not removed job=%s why=%s", job, error)
            return
        for path in [*self.folder.glob(f"{job}.*"), *self.folder.glob(f".{job}.*")]:
            path.unlink(missing_ok=True)

    def _format_error(self, job: str) -> FormatError | None:
        path = self.folder / f"{job}.json"
        try:
            check_json_format(str(path), path.read_bytes())
        except FormatError as error:
            return error
        except OSError:
            pass
        return None

    def _move_unknown_format_aside(self, job: str) -> None:
        """Move a result of an unknown format version with this job's name into a folder of its own; its JSON file goes last."""
        if (error := self._format_error(job)) is not None:
            aside_folder = Path(tempfile.mkdtemp(prefix=f"unknown-format_{job}_", dir=self.folder))
            for path in sorted(self.folder.glob(f"{job}.*"), key=lambda path: path.suffix == ".json"):
                path.rename(aside_folder / path.name)
            log.warning(
                "a new job has the name of a stored result, which is moved job=%s to=%s why=%s",
                job,
                aside_folder,
                error,
            )

    def _link_from_store(self, job: str, digest: str) -> bool:
        """Whether the weights are a second name of a stored file now; not without that file, or without hard links."""
        try:
            (self.folder / _weights_filename(job)).unlink(missing_ok=True)
            os.link(self._files.path(digest), self.folder / _weights_filename(job))
        except OSError:
            return False
        return True


def _weights_filename(job: str, round_number: int = 0) -> str:
    return f"{job}.{round_number}.safetensors" if round_number else f"{job}.safetensors"
