"""`fog-coordinator backup`, which writes state, configuration and keys to one tar.gz while the coordinator may run.

The state is the journal, the jobs' results and the files of the model registry. The archive holds `backup.json` first,
then `state/` and `config/`. The coordinator stores a file before its journal refers to it, and deletes it only after
that reference is gone. If the same files exist before and after the journal is copied, they are therefore consistent
with the copy. Otherwise the backup starts again.
"""

from __future__ import annotations

import os
import re
import tarfile
import tempfile
from operator import attrgetter
from pathlib import Path
from typing import Final

import msgspec

from fog_common.compat.version import VERSION
from fog_common.errors import ConfigError, FogError
from fog_common.files.folder import FolderFileStore
from fog_common.system.durable_files import sync_folder
from fog_coordinator.registry.version_records import VERSION_ROWS
from fog_coordinator.shell.config import CoordinatorConfig
from fog_coordinator.shell.install import CREDENTIAL_KEYS
from fog_coordinator.shell.journal import JOURNAL_FILE, copy_journal
from fog_coordinator.shell.object_store import describe_store_error, download, open_store

BACKUP_FORMAT: Final = 1
MANIFEST: Final = "backup.json"
MAX_ATTEMPTS: Final = 5
_UNFINISHED: Final = re.compile(r"\..*|[0-9a-f]{64}\.\w+")
"""Matches the names of files that are still being written."""


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of `backup.json`, which describes the archive."""

    format: int = BACKUP_FORMAT
    version: str
    fleet: str
    """The name of the fleet, which is the coordinator with its nodes."""
    nodes: int
    jobs: int
    model_versions: int
    has_ca_key: bool
    """Whether the archive has the private key of the fleet's certificate authority."""
    config: str
    """The name of the coordinator's configuration file in `config/`. It is empty if the backup has none."""
    state_dir: str
    journal_url: bool
    """Whether that file sets `journal`, the URL of a database to use in place of the SQLite file in `state_dir`."""
    elsewhere: dict[str, str]
    """The original paths of the files that the configuration names outside its own folder, by their name in `config/`.
    """

    @property
    def summary(self) -> str:
        ca = "with" if self.has_ca_key else "without"
        return (
            f"fleet {self.fleet}: {self.nodes} nodes, {self.jobs} jobs, "
            f"{self.model_versions} model versions, {ca} the CA's key"
        )


def back_up(file: Path, config: CoordinatorConfig, config_file: Path | None, state: Path) -> Manifest:
    """Write the archive atomically, readable only by its owner, and return its manifest.

    Raises:
        ConfigError: A path is wrong or cannot be used.
        FogError: The state cannot be copied.
    """
    try:
        if file.exists():
            raise ConfigError(f"{file} exists already; name a new file, so that the earlier backup stays")
        if not config.journal and not (state / JOURNAL_FILE).is_file():
            raise ConfigError(f"{state} holds no journal; pass the coordinator's --config or --state-dir")
        if not file.parent.is_dir():
            raise ConfigError(f"{file.parent} is not a folder; create it first")
        config_files, external_files = _config_files(config, config_file.absolute(), state) if config_file else ({}, {})
        for _ in range(MAX_ATTEMPTS):
            with tempfile.TemporaryDirectory(prefix=".backup-", dir=file.parent) as name:
                scratch = Path(name)
                stored_files = _stored_files(state)
                row_counts = copy_journal(config.journal or f"sqlite:///{state / JOURNAL_FILE}", scratch / JOURNAL_FILE)
                if _stored_files(state) != stored_files:
                    continue
                manifest = Manifest(
                    version=VERSION,
                    fleet=config.fleet,
                    nodes=row_counts["nodes"],
                    jobs=row_counts["jobs"],
                    model_versions=row_counts[VERSION_ROWS],
                    has_ca_key=bool(config.ca_key),
                    config=config_file.name if config_file else "",
                    state_dir=config.state_dir,
                    journal_url=bool(config.journal),
                    elsewhere=external_files,
                )
                (scratch / MANIFEST).write_bytes(msgspec.json.encode(manifest))
                members = {MANIFEST: scratch / MANIFEST, f"state/{JOURNAL_FILE}": scratch / JOURNAL_FILE}
                members |= {f"state/{path.relative_to(state)}": path for path in stored_files}
                members |= {f"config/{key}": path for key, path in config_files.items()}
                members |= _download_shared_only_files(
                    config, {path.name for path in stored_files}, FolderFileStore.in_state_dir(scratch)
                )
                try:
                    _write_archive(scratch / "draft", members)
                except FileNotFoundError:
                    continue
                # New files may have appeared meanwhile, but no archived one may have been deleted or replaced.
                if stored_files.items() <= _stored_files(state).items():
                    (scratch / "draft").rename(file)
                    sync_folder(file.parent)
                    return manifest
    except OSError as error:
        remedy = "; run it with sudo" if isinstance(error, PermissionError) else ""
        raise ConfigError(
            f"no backup was written: {error.filename or file}: {error.strerror or error}{remedy}"
        ) from None
    raise FogError(
        f"no backup was written: results or models in {state} changed during each of {MAX_ATTEMPTS} tries; "
        "try again, or stop the coordinator first"
    )


def _download_shared_only_files(
    config: CoordinatorConfig, local_names: set[str], scratch: FolderFileStore
) -> dict[str, Path]:
    """Download the files that exist only in the object store, and return their paths by archive name."""
    if config.store is None:
        return {}
    store = open_store(config.store, config.fleet)
    try:
        for digest, size_bytes in store.sizes().items():
            if digest not in local_names and not download(store, digest, size_bytes, scratch):
                raise OSError(f"its file {digest} is damaged")
    except OSError as error:
        raise ConfigError(f"no backup was written: {describe_store_error(store, error)}") from None
    return {f"state/files/{digest}": scratch.path(digest) for digest in scratch.names()}


def _stored_files(state: Path) -> dict[Path, int]:
    """Return the finished results and registry files, each with its inode, which changes if it is replaced."""
    inodes = {}
    folders = [folder for folder in (state / "files", state / "results") if folder.exists()]
    for folder in folders:  # the list grows as subfolders are found
        for entry in os.scandir(folder):
            if _UNFINISHED.fullmatch(entry.name):
                continue
            if entry.is_dir():
                folders.append(Path(entry))
            else:
                inodes[Path(entry)] = entry.inode()
    return inodes


def _config_files(config: CoordinatorConfig, file: Path, state: Path) -> tuple[dict[str, Path], dict[str, str]]:
    """Return the files for `config/` by their name there, and the value of `Manifest.elsewhere`.

    They are the configuration, the files that it names and, if the setup command `fogctl broker init` made the folder,
    its other contents.
    """
    folder = Path(os.path.abspath(file.parent))
    paths = [file]
    if (folder / "mosquitto.conf").is_file() or any(folder.glob("rabbitmq-*/rabbitmq.conf")):
        paths += [
            path
            for pattern in ("[!.]*", "[!.]*/[!.]*")
            for path in sorted(folder.glob(pattern))
            if (path.is_file() or path.is_dir())
            and not path.resolve().is_relative_to(state.resolve())
            and path.suffix not in (".tgz", ".gz")
        ]
    files = {os.path.relpath(path, folder): path for path in paths}
    external_files = dict[str, str]()
    for key in CREDENTIAL_KEYS:
        section = key.partition(".")[0]
        if getattr(config, section) is None or not (configured_path := attrgetter(key)(config)):
            continue
        path = Path(os.path.abspath(configured_path))
        if not path.is_file():
            raise ConfigError(f"{file}: {key}: {path} is missing, so no backup was written")
        if path.is_relative_to(folder):
            files[str(path.relative_to(folder))] = path
        elif str(path) not in external_files.values():
            files[f"elsewhere/{key}"] = path
            external_files[f"elsewhere/{key}"] = str(path)
    return files, external_files


def _write_archive(file: Path, members: dict[str, Path]) -> None:
    """Write the members to a new archive, and keep the links between them.

    Results are hard links to registry files, and agent.yaml may be a symbolic link to a file beside it.
    """
    with open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as stream:
        with tarfile.open(fileobj=stream, mode="w:gz", compresslevel=1) as archive:
            for name, path in members.items():
                is_sibling_link = (
                    path.is_symlink()
                    and path.is_file()
                    and "/" not in os.readlink(path)
                    and str(Path(name).parent / os.readlink(path)) in members
                )
                archive.add(path if is_sibling_link else path.resolve(), name, recursive=False)
        stream.flush()
        os.fsync(stream.fileno())
