"""Recognises a video file, a network camera or a local camera among the arguments of `fogctl predict` and `infer`.

An address may hold a password anywhere, so no message here quotes one.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, urlsplit

from fog_common.errors import ConfigError
from fog_common.system.credentials import read_credential

if TYPE_CHECKING:
    from fog_agent.shared.source_config import SourceConfig

VIDEO_SUFFIXES: Final = (
    *(".3gp", ".asf", ".avi", ".dav", ".flv", ".m2ts", ".m4v", ".mkv", ".mov", ".mp4", ".mpeg", ".mpg", ".mts"),
    *(".ogv", ".ts", ".webm", ".wmv"),
    *(".264", ".265", ".h264", ".h265", ".hevc", ".mjpeg", ".mjpg"),  # bare streams, as cameras record them
)
PASSWORD_PLACEHOLDER: Final = "{password}"
_ADDRESS: Final = re.compile(r"(^|=)[a-z][a-z0-9+]+:/", re.IGNORECASE)
"""Matches an address, also after NAME=, and after `Path` has made one slash of its two."""
_DEVICE_PREFIXES: Final = ("/dev/video", "/dev/v4l/")


def is_address(argument: str) -> bool:
    return bool(_ADDRESS.search(argument))


def is_video(argument: str) -> bool:
    if is_address(argument) or argument.startswith(_DEVICE_PREFIXES):
        return True
    return Path(argument).suffix.lower() in VIDEO_SUFFIXES and not Path(argument).is_dir()


def refuse_videos(arguments: Sequence[str]) -> None:
    """Raise ConfigError, which names the right commands, if one of the files is a video or a camera."""
    if any(map(is_video, arguments)):
        raise ConfigError(
            "a video or a camera cannot be sent as samples; try it on this machine with `fogctl predict RESULT SOURCE`, "
            "or let a node read it with `fogctl serve MODEL --source NAME` (see `fogctl docs cameras`)"
        )


def video_source(arguments: Sequence[str], password_file: str, parts: bool = False) -> SourceConfig:
    """Return the source that the arguments name, with the password in its address. Raises ConfigError."""
    from fog_agent.shared.source_config import SourceConfig

    if len(arguments) > 1:
        raise ConfigError("give one video or camera, and no other file")
    (argument,) = arguments
    if not is_address(argument):
        if password_file:
            raise ConfigError("--password-file applies only to an rtsp:// or http:// address; leave it out")
        if argument.startswith(_DEVICE_PREFIXES):
            return SourceConfig(device=argument, parts=parts)
        file = Path(argument).expanduser()
        if not file.exists():
            raise ConfigError(f"{file} does not exist; check the path")
        return SourceConfig(video=str(file), parts=parts)
    try:
        return SourceConfig(rtsp=_with_password(argument, password_file), parts=parts)
    except ValueError:
        raise ConfigError(
            "expected a file, or a camera's address such as rtsp://admin@10.0.0.9/main; "
            "give its password with --password-file"
        ) from None


def _with_password(address: str, password_file: str) -> str:
    if not password_file:
        if PASSWORD_PLACEHOLDER in address:
            raise ConfigError(f"the address has {PASSWORD_PLACEHOLDER}; give the password with --password-file")
        return address
    password = quote(read_credential(password_file, "--password-file"), safe="")
    if PASSWORD_PLACEHOLDER in address:
        return address.replace(PASSWORD_PLACEHOLDER, password)
    parts = urlsplit(address)
    if not parts.username or parts.password is not None:
        raise ConfigError(
            "--password-file: the address needs a user name and no password, as in rtsp://admin@10.0.0.9/main, "
            f"or {PASSWORD_PLACEHOLDER} where the camera expects it"
        )
    user, _, host = parts.netloc.rpartition("@")
    return address.replace(parts.netloc, f"{user}:{password}@{host}", 1)
