"""Locates the files and folders that `sources` and `brokers` name in the agent's configuration.

The paths are made absolute once, when the file is read, so that workers and their children find the same files. None is
opened here, because a missing file should stop only the source that needs it.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final, TypeVar

from msgspec.structs import replace

from fog_agent.shared.source_config import SiteBroker, SourceConfig
from fog_common.system.credentials import credential_path

Entry = TypeVar("Entry", SourceConfig, SiteBroker)
_CREDENTIAL_KEYS: Final = ("password_file", "tls_ca", "tls_cert", "tls_key")
_MEDIA_KEYS: Final = ("video", "folder")


def credential_files(entry: SourceConfig | SiteBroker) -> dict[str, str]:
    """Return the entry's files with passwords, keys and certificates, by their key."""
    return {key: name for key in _CREDENTIAL_KEYS if (name := getattr(entry, key, ""))}


def media_paths(entry: SourceConfig | SiteBroker) -> dict[str, str]:
    """Return the entry's video file or folder of photos, by its key."""
    if isinstance(entry, SourceConfig) and entry.address:
        return {}
    return {key: name for key in _MEDIA_KEYS if (name := getattr(entry, key, ""))}


def with_absolute_paths(entry: Entry, folder: Path) -> Entry:
    """Return the entry with absolute paths. A relative one starts at `folder`, that of the configuration file.

    A credential that systemd has handed to the service takes precedence over a file of that name in `folder`.
    """
    credentials = credential_files(entry)
    paths = {}
    for key, written in (credentials | media_paths(entry)).items():
        name = os.path.expanduser(written)  # unlike pathlib's, it accepts a name such as ~clip.mp4
        may_be_handed_over = key in credentials and "CREDENTIALS_DIRECTORY" in os.environ and not name.startswith("~")
        if may_be_handed_over and os.path.exists(credential_path(name)):
            paths[key] = str(credential_path(name))
        else:
            paths[key] = str(folder.absolute() / name)
    return replace(entry, **paths)
