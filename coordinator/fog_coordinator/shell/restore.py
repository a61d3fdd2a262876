"""`fog-coordinator restore`, which unpacks a backup into staging folders, checks it, and then moves it into place.

A backup is a gzipped tar archive. It has a manifest that describes it, then `state/` with the journal and the stored
files, and possibly `config/`. Restoring never overwrites anything.
"""

from __future__ import annotations

import filecmp
import gzip
import os
import shutil
import tarfile
import tempfile
import zlib
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, cast

import msgspec

from fog_common.compat.formats import check_format
from fog_common.errors import ConfigError, Refused
from fog_common.system.durable_files import sync_folder
from fog_coordinator.shell.backup import BACKUP_FORMAT, MANIFEST, Manifest
from fog_coordinator.shell.journal import JOURNAL_FILE


def restore(file: Path, state: Path, config: Path | None) -> Manifest:
    """Restore a backup, and return its manifest.

    Args:
        state: The state folder, which the caller has locked.
        config: The folder for the configuration and keys, or None to leave them out.

    Raises:
        ConfigError: The archive is damaged, or a folder cannot be written.
        Refused: Something would be overwritten.
    """
    if any(state.glob(f"{JOURNAL_FILE}*")):
        raise Refused(
            f"{state} holds a journal already; move the folder's contents away first, or pass another --state-dir"
        )
    try:
        with gzip.open(file) as stream, tarfile.open(fileobj=stream, mode="r|") as archive, ExitStack() as stack:
            manifest = _read_manifest(file, archive)
            folders = {"state": state}
            if config is not None and manifest.config:
                folders["config"] = config
            staging_folders = {}
            for section, folder in folders.items():
                folder.mkdir(parents=True, exist_ok=True)
                staging_folders[section] = Path(
                    stack.enter_context(tempfile.TemporaryDirectory(prefix=".restore-", dir=folder))
                )
            _unpack(archive, staging_folders)
            while stream.read(1 << 20):  # gzip compares its checksum at the end
                pass
            if not (staging_folders["state"] / JOURNAL_FILE).is_file():
                raise tarfile.ReadError("it has no journal")
            # Under root, give the files to the owner of the state folder. systemd would not correct them at the next
            # start, because it changes the owner of the contents only if that of the folder itself is wrong.
            if os.geteuid() == 0:
                for path in staging_folders["state"].rglob("*"):
                    os.lchown(path, state.stat().st_uid, state.stat().st_gid)
            moves = [
                move for section, folder in folders.items() for move in _plan_moves(staging_folders[section], folder)
            ]
            # The journal goes last, so that an interrupted restore can be repeated.
            for source, target in sorted(moves, key=lambda move: move[1].name == JOURNAL_FILE):
                source.rename(target)
                sync_folder(target.parent)
    except (tarfile.TarError, gzip.BadGzipFile, zlib.error, EOFError, msgspec.MsgspecError, ValueError) as error:
        raise ConfigError(
            f"{file} is damaged, or is no file of `fog-coordinator backup` ({error}); nothing was restored"
        ) from None
    except OSError as error:
        remedy = "; run it with sudo" if isinstance(error, PermissionError) else ""
        raise ConfigError(f"cannot restore: {error.filename or state}: {error.strerror or error}{remedy}") from None
    return manifest


def remaining_steps(manifest: Manifest, state: Path, config: Path | None) -> list[str]:
    """Return the manual steps that remain before the configuration finds everything that was restored.

    `manifest.config` is the name of the configuration file in the backup.
    """
    steps = []
    if manifest.journal_url:  # that file points to another database than the SQLite file in the state folder
        steps.append(
            f"remove `journal` from {manifest.config}: the journal is now {state / JOURNAL_FILE}; "
            "or run `fog-coordinator migrate`"
        )
    if manifest.state_dir and Path(manifest.state_dir).expanduser().resolve() != state.resolve():
        steps.append(f"the state was in {manifest.state_dir}; start the coordinator with {state} as its state_dir")
    if config is not None:
        # `elsewhere` has the original paths of the files that lay outside the configuration's folder.
        steps += [
            f"copy {config / name} to {path}, where {manifest.config} expects it"
            for name, path in manifest.elsewhere.items()
        ]
    return steps


def _read_manifest(file: Path, archive: tarfile.TarFile) -> Manifest:
    first = archive.next()
    if first is None or first.name != MANIFEST or not first.isfile() or first.size > 1 << 20:
        raise tarfile.ReadError(f"it does not begin with {MANIFEST}")
    fields = msgspec.json.decode(cast(IO[bytes], archive.extractfile(first)).read(), type=dict)
    check_format(f"the backup {file}", fields.get("format"), BACKUP_FORMAT)
    return msgspec.convert(fields, Manifest)


def _unpack(archive: tarfile.TarFile, staging_folders: dict[str, Path]) -> None:
    """Extract the archive, allowing only the kinds of members that a backup has, and only inside their folders.

    This is done by hand because Debian 12's Python has no extraction filters.
    """
    files: dict[str, Path] = {}
    while (member := archive.next()) is not None:
        section, *subpath = member.name.split("/")
        if section not in ("state", "config") or not subpath or {"", ".", ".."} & {*subpath}:
            raise tarfile.ReadError(f"it has the member {member.name[:80]!r}")
        if section not in staging_folders:
            continue
        path = staging_folders[section].joinpath(*subpath)
        path.parent.mkdir(parents=True, exist_ok=True)
        if member.issym() and "/" not in member.linkname and member.linkname != "..":
            path.symlink_to(member.linkname)
            continue
        if member.isdir():
            path.mkdir(exist_ok=True)
        elif member.islnk() and member.linkname in files:
            try:
                os.link(files[member.linkname], path)
            except OSError:
                with files[member.linkname].open("rb") as content:
                    _write(content, path)
        elif member.isfile():
            _write(cast(IO[bytes], archive.extractfile(member)), path)
            files[member.name] = path
        else:
            raise tarfile.ReadError(f"{member.name[:80]!r} is no plain file")
        path.chmod(member.mode & 0o777)
        # Owners are set by name: the Mosquitto broker's files belong to its user, whose id differs between machines.
        with suppress(LookupError, PermissionError):
            shutil.chown(path, member.uname, member.gname)
    for folder in {path.parent for path in files.values()}:
        sync_folder(folder)


def _write(content: IO[bytes], path: Path) -> None:
    with path.open("xb") as file:
        shutil.copyfileobj(content, file)
        file.flush()
        os.fsync(file.fileno())


def _plan_moves(source: Path, target: Path) -> list[tuple[Path, Path]]:
    """Return the renames that merge a staged file or folder into its target. Raise Refused if a file there differs."""
    if not os.path.lexists(target):
        return [(source, target)]
    if source.is_dir() and not source.is_symlink() and target.is_dir():
        return [move for path in sorted(source.iterdir()) for move in _plan_moves(path, target / path.name)]
    if target.is_file() and filecmp.cmp(source, target, shallow=False):
        return []
    raise Refused(
        f"{target} differs from the backup's, so nothing was restored; "
        "move it away, or keep this machine's configuration with --state-only"
    )
