"""Reads and writes the folder `assignments`, from which a node's agent resumes its jobs after a restart.

There is one file for each job's table, one for the records of ended jobs, one for the revoked operators, and one for
the coordinator's term, as in a leader election. Each job has its own file, so that forgetting a job needs no write, and
works even on a full disk.

A file holds the BLAKE3 digest of its body, followed by the body, which is a `_Body` in msgpack. JSON would not
guarantee that a table is read back exactly, as it must be to match its MAC (message authentication code).
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec
from blake3 import blake3
from msgspec import Raw, Struct

from fog_agent.daemon.assignments import StoredAssignments
from fog_common.compat.formats import FORMAT, check_format
from fog_common.ids import is_id
from fog_common.system.durable_files import sync_folder, write_durably
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.control.retained_jobs import JobEnd
from fog_common.wire.security.revoked_operators import RevokedOperators
from fog_common.wire.types import NonNegativeInt

log = logging.getLogger(__name__)

JOB_ENDS_FILE: Final = "jobs.ended"
REVOKED_OPERATORS_FILE: Final = "operators.revoked"
TERM_FILE: Final = "coordinator.term"
"""None of these three names is a valid job name, so they cannot clash with a table's file."""
DIGEST_BYTES: Final = 32


class _Body(Struct):
    format_version: Any
    owner: str = ""
    """The writer, as `FLEET/NODE`. The node may since have joined another fleet (a coordinator and its nodes)."""
    content: Raw = Raw()


class AssignmentFiles:
    """The files of one node, in the agent's state folder. A failed write is reported and never raised."""

    def __init__(self, state_dir: Path, fleet: str, node: str) -> None:
        self._folder = state_dir / "assignments"
        self._owner = f"{fleet}/{node}"

    def read(self) -> StoredAssignments:
        """Return everything that is stored.

        A file that is damaged or belongs to another node is renamed to `NAME.damaged`. A file of an unknown format
        version raises FormatError and is left untouched.
        """
        try:
            jobs = sorted(filter(is_id, os.listdir(self._folder)))
        except OSError:
            return StoredAssignments()
        tables = [self._read(job, DesiredJob) for job in jobs]
        return StoredAssignments(
            tables=tuple(table for table in tables if table is not None),
            job_ends=self._read(JOB_ENDS_FILE, tuple[JobEnd, ...]) or (),
            term=self._read(TERM_FILE, NonNegativeInt) or 0,
            revoked_operators=self._read(REVOKED_OPERATORS_FILE, RevokedOperators),
        )

    def write_table(self, job: str, table: DesiredJob | None) -> str | None:
        """Durably store a table, or delete it if `table` is None. Return the reason of a failure, or None."""
        return self._write(job, table)

    def write_job_ends(self, ends: tuple[JobEnd, ...]) -> str | None:
        """Durably store the records of ended jobs. Return the reason of a failure, or None."""
        return self._write(JOB_ENDS_FILE, ends)

    def write_term(self, term: int) -> None:
        if reason := self._write(TERM_FILE, term):
            log.warning("the coordinator's term cannot be stored, and holds until this agent ends error=%s", reason)

    def write_revoked_operators(self, revoked: RevokedOperators) -> None:
        if reason := self._write(REVOKED_OPERATORS_FILE, revoked):
            log.warning("the revoked operators cannot be stored, and hold until this agent ends error=%s", reason)

    def _read(self, name: str, type: Any) -> Any:
        path = self._folder / name
        try:
            data = path.read_bytes()
            if blake3(data[DIGEST_BYTES:]).digest() != data[:DIGEST_BYTES]:
                raise ValueError("its checksum is wrong")
            body = msgspec.msgpack.decode(data[DIGEST_BYTES:], type=_Body)
            check_format(str(path), body.format_version)
            if body.owner != self._owner:
                raise ValueError(f"it belongs to {body.owner}")
            content = msgspec.msgpack.decode(body.content, type=type)
            if isinstance(content, DesiredJob) and content.job != name:
                raise ValueError(f"it belongs to the job {content.job}")
            return content
        except FileNotFoundError:
            return None
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            log.warning("assignment unreadable, set aside path=%s error=%s", path, error)
            with suppress(OSError):
                os.replace(path, path.with_name(f"{name}.damaged"))
            return None

    def _write(self, name: str, content: object) -> str | None:
        path = self._folder / name
        try:
            if content is None:
                with suppress(FileNotFoundError):
                    path.unlink()
                    sync_folder(self._folder)
                return None
            if not self._folder.is_dir():
                self._folder.mkdir(mode=0o700)
                sync_folder(self._folder.parent)
            body = msgspec.msgpack.encode(_Body(FORMAT, self._owner, Raw(msgspec.msgpack.encode(content))))
            write_durably(path, blake3(body).digest() + body)
        except OSError as error:
            return error.strerror or str(error)
        return None
