"""Stores the results of ended jobs on the coordinator's disk. A result is durable before its job is shown as ended.

A job has `{job}.safetensors`, `{job}.json`, and `{job}.{round}.safetensors` for each earlier round that it keeps.
Operators download weights from the file store, a second folder that holds files by digest, so the two folders share
them by hard links. If several coordinators share an object store, results are kept only in the file store.

The weights carry no format version, because they are identified by their digest. The JSON file gives the format version
of all the job's files.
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
from fog_common.errors import explain_os_error
from fog_common.files.folder import FolderFileStore
from fog_common.system.durable_files import sync_folder, write_durably
from fog_coordinator.state.jobs.job_table import JobTable

log = logging.getLogger(__name__)


class ResultFolder:
    """The folder `results` in the coordinator's state."""

    def __init__(self, folder: Path) -> None:
        """Create `folder`, which lies directly in the state folder. Raise ConfigError if that fails."""
        self.folder = folder
        self._files = FolderFileStore.in_state_dir(folder.parent)
        with explain_os_error(f"state_dir: cannot use {folder}", "choose a folder that this user may write"):
            folder.mkdir(parents=True, exist_ok=True)

    def save(
        self, job: str, weights: bytes | memoryview | None, metadata: dict[str, Any], stored_digest: str = ""
    ) -> None:
        """Write a result durably, or raise OSError if the disk is full.

        If the file store has the weights already, pass their `stored_digest`, and they are linked instead of copied.
        """
        self._move_unknown_format_aside(job)
        if weights is not None and not (stored_digest and self._link_from_store(job, stored_digest)):
            write_durably(self._weights_path(job), weights)
        write_durably(
            self.folder / f"{job}.json",
            msgspec.json.format(msgspec.json.encode({"format": FORMAT, **metadata}), indent=1),
        )

    def save_round(self, job: str, round_number: int, weights: bytes | memoryview) -> None:
        """Write the model of an earlier round durably, or raise OSError if the disk is full."""
        self._move_unknown_format_aside(job)
        write_durably(self._weights_path(job, round_number), weights)

    def link_into_store(self, job: str, round_number: int, digest: str) -> None:
        """Add a job's weights to the file store, by a hard link if possible. Round 0 stands for the final model.

        Raises:
            OSError: The weights are missing, or the disk is full.
            ValueError: The digest is not a hash.
        """
        if self._files.size(digest) is None:
            self._files.folder.mkdir(exist_ok=True)
            path = self._weights_path(job, round_number)
            try:
                os.link(path, self._files.path(digest))
            except OSError:
                with path.open("rb") as file:
                    self._files.put(map_file(file))

    def claimed_digests(self, job_table: JobTable, has_shared_store: bool) -> Iterator[str]:
        """Yield the digests of the results that the file store must keep.

        With a shared store these are all results, and otherwise those that are not also linked into this folder.
        """
        for job in job_table.jobs:
            # Round 0 is the final model, and `kept_digests` has the models of earlier rounds.
            for round_number, digest in {0: job.digest, **job.kept_digests}.items():
                if digest and (has_shared_store or not self._is_link(job.id, round_number, digest)):
                    yield digest

    def link_all_into_store(self) -> None:
        """Add all weights in this folder to the file store, under their digests. This may raise OSError."""
        stored_inodes = {self._files.path(name).stat().st_ino for name in self._files.names()}
        for path in self.folder.glob("[!.]*.safetensors"):
            if path.stat().st_ino not in stored_inodes:
                # The stem already includes any round number, so round 0 leads back to this same file.
                self.link_into_store(path.stem, 0, blake3().update_mmap(path).hexdigest())

    def _is_link(self, job: str, round_number: int, digest: str) -> bool:
        try:
            return self._files.path(digest).samefile(self._weights_path(job, round_number))
        except (OSError, ValueError):
            return False

    def copy(self, job: str, new_id: str) -> None:
        """Store a job's files durably under another id too, or raise OSError if the disk is full."""
        self._move_unknown_format_aside(new_id)
        self.delete(new_id)  # what an interrupted copy has left
        for path in self.folder.glob(f"{job}.*"):
            new_path = self.folder / (new_id + path.name.removeprefix(job))
            try:
                os.link(path, new_path)
            except OSError:
                write_durably(new_path, path.read_bytes())
        sync_folder(self.folder)

    def delete(self, job: str) -> None:
        """Remove a job's files, including partly written ones. Files of an unknown format version are kept."""
        if error := self._format_error(job):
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
        """If a result with this job's name has an unknown format version, move it into a folder of its own.

        The JSON file goes last, so that an interrupted move is noticed and repeated.
        """
        if error := self._format_error(job):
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
        """Hard-link a stored file as the job's weights, and return whether that worked."""
        try:
            self._weights_path(job).unlink(missing_ok=True)
            os.link(self._files.path(digest), self._weights_path(job))
        except OSError:
            return False
        return True

    def _weights_path(self, job: str, round_number: int = 0) -> Path:
        return self.folder / (f"{job}.{round_number}.safetensors" if round_number else f"{job}.safetensors")
