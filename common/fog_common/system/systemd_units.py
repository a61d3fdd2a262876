"""A program as a service of systemd: its unit, drop-ins, configuration and credentials, planned first and then written."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import yaml

from fog_common.errors import ConfigError, Refused
from fog_common.system.credentials import write_whole

ETC: Final = Path("etc/foglearn")
SYSTEMD: Final = Path("etc/systemd/system")
PACKAGED: Final = Path("usr/lib/systemd/system")
HIDDEN: Final = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")
"""Folders that ProtectHome and PrivateTmp hide from a service."""
MARK: Final = "# Written by foglearn's `install`, which replaces it; use `systemctl edit` for your own settings.\n"
PUBLIC: Final = ("ca", "cert", "certificate")
"""Endings of the keys that name certificates."""
OLDEST_SYSTEMD: Final = 247
"""The first with LoadCredential. An older one ignores the line, and starts the program without its configuration."""


@dataclass(frozen=True, slots=True)
class Unit:
    """The service of the program `name`. Paths in its plans are below a prefix, the root of the file system."""

    name: str

    @property
    def file(self) -> str:
        return f"{self.name}.service"

    def drop_in(self, name: str, lines: Iterable[str]) -> dict[Path, str]:
        """The plan of one drop-in; empty without lines."""
        text = "".join(f"{line}\n" for line in lines)
        return {SYSTEMD / f"{self.file}.d/{name}.conf": f"{MARK}[Service]\n{text}"} if text else {}

    def itself(self, prefix: Path) -> dict[Path, str]:
        """The plan of the unit, for the program of this environment; empty if a package has the same. ConfigError if systemd is too old for it."""
        if prefix == Path("/") and (found := _systemd_version()) is not None and found < OLDEST_SYSTEMD:
            raise ConfigError(
                f"this machine has systemd {found}, and {self.file} needs {OLDEST_SYSTEMD} or newer to receive its configuration; "
                "upgrade the system, or start the program your own way (see `fogctl docs install`)"
            )
        text, default = templates()[self.file], f"/opt/foglearn/bin/{self.name}"
        text = text.replace(default, str(self._program())) if default in text else text
        packaged = present(prefix / PACKAGED / self.file) == text and not (prefix / SYSTEMD / self.file).exists()
        return {} if packaged else {SYSTEMD / self.file: text}

    def planned(self, config_path: Path, keys: Iterable[str], prefix: Path) -> dict[Path, str]:
        """Path -> content of the unit, the configuration, and the files that it names under `keys` (`section.key`), which become credentials.

        ConfigError if the service could not read one, or one would replace a file of another service.
        """
        config, text = ETC / f"{self.name.removeprefix('fog-')}.yaml", _text(config_path)
        names = named_files(config_path, keys)
        files = {ETC / name: _text(config_path.parent / name) for name in names}
        for path, content in files.items():
            if present(prefix / path) not in {None, content} and (other := self._other_user(path, prefix)):
                raise ConfigError(f"{config_path}: {other} has another /{path}; rename {path.name} here")
        loaded = self.drop_in("credentials", (f"LoadCredential={name}:/{ETC / name}" for name in names))
        return {**self.itself(prefix), **files, **loaded, config: text}

    def write(self, files: Mapping[Path, str], prefix: Path) -> list[str]:
        """Write a plan and delete the drop-ins of earlier ones; returns a line for each file. Refused without the right to write."""
        lines = []
        for path, content in files.items():
            if path.parent == SYSTEMD / f"{self.file}.d" and (found := present(prefix / path)) and not found.startswith(MARK):
                _write(old := prefix / f"{path}.old", found, secret=True)
                lines.append(f"kept the earlier {path.name} as {old}, which has no effect; add your own settings with `systemctl edit {self.name}`")
            certificate = "BEGIN CERTIFICATE" in content and "PRIVATE KEY" not in content
            _write(prefix / path, content, secret=path.parent == ETC and not certificate)
        for path in (prefix / SYSTEMD / f"{self.file}.d").glob("*.conf"):
            if path.relative_to(prefix) not in files and (present(path) or "").startswith(MARK):
                path.unlink()
        return [*lines, *(f"wrote {prefix / path}" for path in files)]

    def start(self) -> str:
        """Enable the service and start it anew; returns a line. Refused if it does not start, ConfigError without systemd."""
        _systemctl("daemon-reload")
        _systemctl("enable", self.file)
        _systemctl("restart", self.file)
        return f"{self.file} is enabled and runs; see `systemctl status {self.name}` and `journalctl -u {self.name}`"

    def install(self, files: Mapping[Path, str], prefix: Path, start: bool, show: bool) -> str:
        """Write a plan and start the service, or only `show` the plan, without the secrets; returns the text for the user."""
        if show:
            return "\n".join(f"# {prefix / path}\n{'(a copy)' if path.parent == ETC else content}" for path, content in files.items())
        lines = self.write(files, prefix)
        later = f"next: systemctl daemon-reload && systemctl enable --now {self.file}"
        return "\n".join([*lines, self.start() if start and prefix == Path("/") else later])

    def _program(self) -> Path:
        program = Path(sys.executable).parent / self.name
        if not program.exists():
            raise ConfigError(f"{program} does not exist; install foglearn into the environment of {sys.executable}")
        if hidden(program):
            raise ConfigError(
                f"{program} is not visible to a service (ProtectHome); install the Debian package, or make an environment in /opt/foglearn "
                "(see `fogctl docs install`)"
            )
        return program

    def _other_user(self, path: Path, prefix: Path) -> str:
        """Another service that loads the file; '' without one."""
        lists = [file for file in (prefix / SYSTEMD).glob("fog-*.service.d/credentials.conf") if file.parent.stem != self.file]
        return next((file.parent.stem for file in lists if f":/{path}\n" in _text(file)), "")


def named_files(config_path: Path, keys: Iterable[str]) -> list[str]:
    """Names of the files beside a valid configuration that it names under `keys`. ConfigError for a file elsewhere, but for a certificate that
    all may read."""
    document, names = yaml.safe_load(_text(config_path)) or {}, set()
    for key in keys:
        section, _, last = key.rpartition(".")
        name = ((document.get(section) or {}) if section else document).get(last) or ""
        if Path(name).name == name:
            names.add(name)
        elif not (key.endswith(PUBLIC) and Path(name).is_absolute() and not hidden(Path(name))):
            raise ConfigError(f"{config_path}: {key}: for a service put the file beside this one and write the bare name; it is copied to /{ETC}")
    return sorted(names - {""})


def hidden(path: Path) -> bool:
    return any(path.is_relative_to(folder) for folder in HIDDEN)


def templates() -> dict[str, str]:
    """Path -> text of the files in systemd/ of the source tree, or in share/foglearn/systemd of the environment. ConfigError without them."""
    for folder in (Path(__file__).parents[3] / "systemd", Path(sys.prefix) / "share/foglearn/systemd"):
        if any(folder.glob("fog-*.service")):
            return {str(path.relative_to(folder)): _text(path) for path in folder.rglob("*.*")}
    raise ConfigError("the systemd units are not part of this installation; install the wheel, or run from a source tree")


def present(path: Path) -> str | None:
    """None if the file is missing, or closed to this user."""
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None


def _text(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"{path}: cannot read: {error.strerror}") from None
    except UnicodeDecodeError:
        raise ConfigError(f"{path}: cannot read: not text in UTF-8") from None


def _write(path: Path, content: str, secret: bool) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        if present(path) != content or (secret and path.stat().st_mode & 0o077):
            write_whole(path, content, secret)
    except PermissionError:
        raise Refused(f"may not write {path}; run it with sudo, or see what it would do with --print") from None
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}") from None


def _systemd_version() -> int | None:
    """None without systemd."""
    try:
        printed = subprocess.run(["systemctl", "--version"], check=False, capture_output=True, text=True).stdout
    except OSError:
        return None
    return int(found[1]) if (found := re.match(r"systemd (\d+)", printed)) else None


def _systemctl(*arguments: str) -> None:
    try:
        subprocess.run(["systemctl", *arguments], check=True, capture_output=True, text=True)
    except FileNotFoundError:
        raise ConfigError("systemctl is not on PATH: this machine has no systemd; the files are written, start the program your own way") from None
    except subprocess.CalledProcessError as error:
        raise Refused(f"systemctl {' '.join(arguments)}: {(error.stderr or '').strip() or error.returncode}") from None
