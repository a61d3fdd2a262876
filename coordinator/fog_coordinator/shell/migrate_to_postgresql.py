"""`fog-coordinator migrate`, which prepares a single coordinator's state for use by a leader and a standby.

It copies the journal from SQLite to PostgreSQL, and the stored files, such as models, from the local state folder to a
shared folder or S3 bucket. Meanwhile it holds the leader's lease, so that no coordinator starts to use the destination.
The source is kept. The journal is copied last and in one transaction, so an interrupted migration can be repeated.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from fog_common.errors import ConfigError, FogError, Refused
from fog_common.urls import without_password
from fog_coordinator.registry.version_records import VERSION_ROWS
from fog_coordinator.shell.config import CoordinatorConfig
from fog_coordinator.shell.database import is_postgresql
from fog_coordinator.shell.journal import JOURNAL_FILE, copy_journal, count_rows
from fog_coordinator.shell.lease import Lease
from fog_coordinator.shell.object_store import describe_store_error, is_digest, open_store
from fog_coordinator.shell.result_folder import ResultFolder
from fog_coordinator.shell.shared_files import SharedFiles


def check_source(config: CoordinatorConfig, state: Path) -> None:
    """Raise ConfigError unless there is a journal to migrate and a destination is configured."""
    if not is_postgresql(config.journal) or config.store is None:
        raise ConfigError(
            "first add the destination to the configuration: `journal: postgresql://…` and `store:`; "
            "see `fogctl docs cluster`"
        )
    if not (state / JOURNAL_FILE).is_file():
        raise ConfigError(f"{state} holds no {JOURNAL_FILE}; pass the coordinator's --state-dir")


def migrate(config: CoordinatorConfig, state: Path) -> dict[str, int]:
    """Copy the state folder, which has passed `check_source`.

    Returns:
        The numbers of nodes, jobs, model versions and files.

    Raises:
        Refused: The destination is in use already.
    """
    assert config.store is not None
    store = open_store(config.store, config.fleet)
    with contextlib.closing(Lease(config.journal, grace_s=0.0)) as lease:
        if any(count_rows(config.journal).values()) or not lease.acquire():
            raise Refused(
                f"the journal {without_password(config.journal)} is in use already; "
                "name an empty database, and start no coordinator on it yet"
            )
        files = SharedFiles(state, store, lease.is_held)
        try:
            # Add the jobs' final weights to the local files that are named by digest, since only those are copied.
            ResultFolder(state / "results").link_all_into_store()
            files.refresh()  # lists what the destination has already
            digests = list(filter(is_digest, files.names()))
            files.push(digests)  # uploads the rest
        except OSError as error:
            raise ConfigError(describe_store_error(store, error)) from None
        if files.damaged:
            raise FogError(
                f"{files.path(min(files.damaged))} is damaged, so the journal was not copied; "
                "restore the file from a backup, or delete it"
            )
        row_counts = copy_journal(f"sqlite:///{state / JOURNAL_FILE}", config.journal)
    return {
        "nodes": row_counts["nodes"],
        "jobs": row_counts["jobs"],
        "model_versions": row_counts[VERSION_ROWS],
        "files": len(digests),
    }
