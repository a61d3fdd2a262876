"""The state folder of a node's agent, with its lock and the small files that must survive a crash.

These files hold each job's incarnation, its submission time (which tells apart jobs of the same name) and, if it serves
a model, its HTTP port.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shutil
import tempfile
from collections.abc import Collection, Mapping
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct

from fog_agent.daemon.node.worker_logs import LogFile
from fog_agent.shared.state_files import encode_state, open_lock_file, read_state
from fog_common.compat.formats import FormatError
from fog_common.errors import ConfigError, Refused
from fog_common.system.disk_full import DISK_FULL_ERRNOS, is_full
from fog_common.system.durable_files import write_durably
from fog_common.system.ports import free_port

if TYPE_CHECKING:
    from fog_common.files.store import FileStore

SUBMISSION_TIMES_FILE: Final = "submitted.json"
PORTS_FILE: Final = "ports.json"
LOCK_FILE: Final = "agent.lock"


class JobPort(Struct, frozen=True):
    port: int
    configured: int
    """The value of `http.port` when the port was assigned. If that key changes, the job gets a new port."""


def assign_port(
    ports: Mapping[str, JobPort], job: str, base_port: int, serving_jobs: Collection[str]
) -> dict[str, JobPort]:
    """Return a copy of `ports` in which `job` has a port.

    The job keeps its port if it has one. Otherwise it gets the first from `base_port` upwards that none of the
    `serving_jobs` uses, or any free port if `base_port` is 0.
    """
    if job in ports and ports[job].configured == base_port:
        return dict(ports)
    used_ports = {
        job_port.port for name, job_port in ports.items() if name in serving_jobs and job_port.configured == base_port
    }
    candidates = count(base_port) if base_port else iter(free_port, 0)  # the latter calls free_port() endlessly
    port = next(port for port in candidates if port not in used_ports)
    other_ports = {name: job_port for name, job_port in ports.items() if job_port.port != port}
    return other_ports | {job: JobPort(port, base_port)}


class StateDir:
    """The state folder, locked against other daemons until `close` is called.

    Raises:
        ConfigError: The folder cannot be used, or was written by a newer version.
        Refused: Another daemon is using the folder.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._lock: Any = None
        self._incarnations_path = folder / "incarnations.json"
        try:
            self._acquire_lock()
        except OSError as error:
            if error.errno not in DISK_FULL_ERRNOS and not (error.errno == errno.EROFS and folder.is_dir()):
                raise ConfigError(
                    f"state_dir: cannot use {folder}: {error.strerror}; choose a folder that this user may write"
                ) from None
        try:
            self.submission_times = read_state(folder / SUBMISSION_TIMES_FILE, dict[str, float]) or {}
            """For each job name, the submission time of the job whose files are here."""
            self._ports = read_state(folder / PORTS_FILE, dict[str, JobPort]) or {}
            self.read_incarnations()  # only to raise FormatError now if a newer version wrote that file
        except FormatError:
            self.close()
            raise

    def _acquire_lock(self) -> None:
        """Create and lock the folder, unless it is already locked.

        On a full disk this raises OSError, and later calls try again. Raises Refused if another daemon holds the lock.
        """
        if self._lock is not None:
            return
        self.folder.mkdir(parents=True, exist_ok=True, mode=0o750)
        lock = open_lock_file(self.folder / LOCK_FILE)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            lock.seek(0)
            owner = lock.read().decode(errors="replace").strip() or "?"
            lock.close()
            raise Refused(
                f"{self.folder} is in use by the agent with pid {owner}; "
                "give each agent its own state_dir, or stop the other"
            ) from None
        self._lock = lock
        with contextlib.suppress(OSError):  # the pid is only for the error message above
            lock.truncate(0)
            lock.write(f"{os.getpid()}\n".encode())

    def disk_full_warning(self) -> str | None:
        """Return a warning if the disk is full, or None. Raises Refused if another daemon has taken the folder."""
        with contextlib.suppress(OSError):
            self._acquire_lock()
        if self._lock is not None and not is_full(self.folder):
            return None
        return (
            f"the disk of its state folder {self.folder} is full, so it cannot start jobs or save checkpoints; "
            "free some space there"
        )

    def read_only_warning(self, has_write_failed: bool = False) -> str | None:
        """Return a warning if the disk is read-only, or None.

        The flags of the mount do not tell: since Linux 6.12, ext4 stops writing after an error without setting one. It
        may even let files be opened. To spare an SD card, a file is created only if a write has failed.
        """
        try:
            open(self.folder / LOCK_FILE, "ab").close()
            if has_write_failed:
                tempfile.TemporaryFile(dir=self.folder).close()
        except OSError as error:
            if error.errno == errno.EROFS:
                return (
                    f"the disk of its state folder {self.folder} is read-only. It goes on with the models that it has, "
                    "but stores and learns nothing, and takes no new job or version. Replace its SD card or disk "
                    "(`fogctl docs agent`)"
                )
        return None

    def open_file_store(self) -> FileStore:
        """Open the store of downloaded files. It is imported late, because most agents never need it."""
        from fog_common.files.folder import FolderFileStore

        return FolderFileStore.in_state_dir(self.folder)

    def read_incarnations(self) -> dict[str, int]:
        """Return each job's highest incarnation that was ever started here.

        A damaged file is set aside. The numbers still keep rising, because the coordinator sends a minimum with each
        job.
        """
        return read_state(self._incarnations_path, dict[str, int]) or {}

    def save_incarnations(self, incarnations: dict[str, int]) -> None:
        """Store the incarnations durably. Raises OSError if the disk is full."""
        self._write(self._incarnations_path, incarnations)

    def claim_job_folder(self, job: str, submitted_at: float) -> None:
        """Record durably that the folder `jobs/JOB` belongs to the job that was submitted at this time.

        Raises OSError if the disk is full, or if the files of an earlier job of this name cannot be deleted.
        """
        stored_time = self.submission_times.get(job)
        if stored_time == submitted_at:
            return
        if stored_time is not None and (self.folder / "jobs" / job).exists():  # `delete_job_files` has failed
            shutil.rmtree(self.folder / "jobs" / job)
        self._write(self.folder / SUBMISSION_TIMES_FILE, {**self.submission_times, job: submitted_at})
        self.submission_times[job] = submitted_at

    def port_for(self, job: str, base_port: int, serving_jobs: Collection[str]) -> int:
        """Return the HTTP port of a job that serves a model. Store it for the next start unless the disk is full."""
        known_ports = {name: job_port for name, job_port in self._ports.items() if name in self.submission_times}
        self._ports = assign_port(known_ports, job, base_port, serving_jobs)
        with contextlib.suppress(OSError):
            self._write(self.folder / PORTS_FILE, self._ports)
        return self._ports[job].port

    def _write(self, path: Path, content: object) -> None:
        self._acquire_lock()
        write_durably(path, encode_state(content))

    def delete_job_files(self, job: str) -> None:
        """Delete the checkpoints, stored tensors and logs of a job, ignoring errors."""
        shutil.rmtree(self.folder / "jobs" / job, ignore_errors=True)
        if not os.path.exists(self.folder / "jobs" / job) and self.submission_times.pop(job, None) is not None:
            with contextlib.suppress(OSError):
                self._write(self.folder / SUBMISSION_TIMES_FILE, self.submission_times)
        LogFile(self.folder, job).remove()

    def close(self) -> None:
        if self._lock is not None:
            self._lock.close()
            self._lock = None
