"""Files with secrets that a configuration names."""

from __future__ import annotations

import os
from pathlib import Path

from fog_common.errors import ConfigError


def credential_path(name: str) -> Path:
    """A relative path names a systemd credential in $CREDENTIALS_DIRECTORY, if that is set."""
    return Path(os.environ.get("CREDENTIALS_DIRECTORY", "")) / Path(name).expanduser()


def credential(name: str, key: str) -> str:
    """The file's text without its line end. ConfigError, which names the configuration's `key`, if it cannot be read."""
    path = credential_path(name)
    try:
        return path.read_text(encoding="utf-8").strip("\r\n")
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{key}: cannot read {path}: {error}") from None
