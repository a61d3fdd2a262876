"""Reads and writes the files with secrets, such as passwords and keys, that a configuration file refers to."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from fog_common.errors import ConfigError
from fog_common.system.bounded_reads import MAX_SECRET_BYTES, read_text
from fog_common.system.durable_files import sync_folder


def credential_path(name: str) -> Path:
    """Resolve a credential's path. A relative one is in systemd's $CREDENTIALS_DIRECTORY, if that is set."""
    return Path(os.environ.get("CREDENTIALS_DIRECTORY", "")) / Path(name).expanduser()


def read_credential(name: str, config_key: str) -> str:
    """Return a file's text without its line end. If it is unreadable, raise a ConfigError that names `config_key`."""
    path = credential_path(name)
    try:
        return read_text(path, MAX_SECRET_BYTES).strip("\r\n")
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{config_key}: cannot read {path}: {error}") from None


def resolve_config_path(folder: Path, name: str) -> str:
    """Return the absolute path of a file that a configuration in `folder` names. An empty name stays empty.

    This also works for a systemd service, whose credentials share a folder with its configuration.
    """
    return str(folder.absolute() / Path(name).expanduser()) if name else ""


def user_state_dir(environ: Mapping[str, str] = os.environ) -> Path:
    return Path(environ.get("XDG_STATE_HOME") or Path(environ.get("HOME", "/"), ".local", "state"), "foglearn")


def write_text_atomically(path: Path, text: str, secret: bool) -> None:
    """Write a file atomically and durably, or raise OSError. With `secret`, only its owner may read it."""
    temp_path = path.with_name(path.name + ".new")
    temp_path.unlink(missing_ok=True)
    mode = 0o600 if secret else 0o644
    fd = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(fd, "w", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    temp_path.replace(path)
    sync_folder(path.parent)
