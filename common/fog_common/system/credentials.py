"""Files with secrets that a configuration names."""

from __future__ import annotations

import os
from pathlib import Path

from fog_common.errors import ConfigError
from fog_common.system.bounded_reads import MOST_SECRET_BYTES, read_text
from fog_common.system.durable_files import sync_folder


def credential_path(name: str) -> Path:
    """A relative path names a systemd credential in $CREDENTIALS_DIRECTORY, if that is set."""
    return Path(os.environ.get("CREDENTIALS_DIRECTORY", "")) / Path(name).expanduser()


def credential(name: str, key: str) -> str:
    """The file's text without its line end. ConfigError, which names the configuration's `key`, if it cannot be read."""
    path = credential_path(name)
    try:
        return read_text(path, MOST_SECRET_BYTES).strip("\r\n")
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{key}: cannot read {path}: {error}") from None


def beside(folder: Path, name: str) -> str:
    """The whole path of a file that a configuration in `folder` names; '' stays ''. Credentials of a service share a folder with its configuration."""
    return str(folder.absolute() / Path(name).expanduser()) if name else ""


def write_whole(path: Path, text: str, secret: bool) -> None:
    """Write a file durably, whole or not at all. secret: only its owner may read it. OSError."""
    draft = path.with_name(path.name + ".new")
    draft.unlink(missing_ok=True)
    with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if secret else 0o644), "w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    draft.replace(path)
    sync_folder(path.parent)
