"""Installs one of foglearn's programs, such as fog-agent, as a systemd service. Its `install` command uses this.

A service consists of its unit file, drop-ins (files that add settings to the unit), its configuration, and credentials
(secret files that systemd hands to the service). Installation first builds a *plan*, which maps each file's path to its
content, and then writes or shows that plan.
"""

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
from fog_common.system.credentials import write_text_atomically

CONFIG_DIR: Final = Path("etc/foglearn")
UNIT_DIR: Final = Path("etc/systemd/system")
PACKAGED_UNIT_DIR: Final = Path("usr/lib/systemd/system")
HIDDEN_FOLDERS: Final = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")
"""Folders that ProtectHome and PrivateTmp hide from a service."""
GENERATED_HEADER: Final = (
    "# Written by foglearn's `install`, which replaces it; use `systemctl edit` for your own settings.\n"
)
CERTIFICATE_KEY_SUFFIXES: Final = ("ca", "cert", "certificate")
"""The endings of the configuration keys that name certificates."""
MIN_SYSTEMD_VERSION: Final = 247
"""The first version with LoadCredential. Older ones ignore it, and start the program without its configuration."""


@dataclass(frozen=True, slots=True)
class SystemdUnit:
    """The service of the program `name`. Paths in its plans are relative to `prefix`, the root of the file system."""

    name: str

    @property
    def file_name(self) -> str:
        return f"{self.name}.service"

    def plan_drop_in(self, name: str, lines: Iterable[str]) -> dict[Path, str]:
        """Plan a drop-in with these lines. The plan is empty if there are none."""
        text = "".join(f"{line}\n" for line in lines)
        if not text:
            return {}
        return {UNIT_DIR / f"{self.file_name}.d/{name}.conf": f"{GENERATED_HEADER}[Service]\n{text}"}

    def plan_unit_file(self, prefix: Path) -> dict[Path, str]:
        """Plan the unit file for the program in this Python environment.

        The plan is empty if a system package has installed the same unit. Raise ConfigError if systemd is too old.
        """
        version = _systemd_version() if prefix == Path("/") else None
        if version is not None and version < MIN_SYSTEMD_VERSION:
            raise ConfigError(
                f"this machine has systemd {version}, "
                f"and {self.file_name} needs {MIN_SYSTEMD_VERSION} or newer to receive its configuration; "
                "upgrade the system, or start the program your own way (see `fogctl docs install`)"
            )
        text = unit_templates()[self.file_name]
        default_program = f"/opt/foglearn/bin/{self.name}"
        if default_program in text:
            text = text.replace(default_program, str(self._program_path()))
        matches_package = (
            read_if_present(prefix / PACKAGED_UNIT_DIR / self.file_name) == text
            and not (prefix / UNIT_DIR / self.file_name).exists()
        )
        return {} if matches_package else {UNIT_DIR / self.file_name: text}

    def plan_files(
        self, config_path: Path, keys: Iterable[str], prefix: Path, optional_files: Mapping[str, str] | None = None
    ) -> dict[Path, str]:
        """Plan the unit, the configuration, and the files that the configuration refers to.

        The files named under `keys`, each written `section.key`, become systemd credentials. So do `optional_files`,
        which are file names by their key. The service starts even if one of these is deleted later.

        Raises:
            ConfigError: The service could not read one of the files, or one would replace a file of another service.
        """
        installed_config = CONFIG_DIR / f"{self.name.removeprefix('fog-')}.yaml"
        config_text = _read_text(config_path)
        required_names = referenced_files(config_path, keys)
        names = sorted({*required_names, *_credential_names(config_path, optional_files or {})})
        files = {CONFIG_DIR / name: _read_text(config_path.parent / name) for name in names}
        for path, content in files.items():
            if read_if_present(prefix / path) in {None, content}:
                continue
            if other_service := self._other_service_using(path, prefix):
                raise ConfigError(f"{config_path}: {other_service} has another /{path}; rename {path.name} here")
        lines = [f"LoadCredential={name}:/{CONFIG_DIR / name}" for name in names]
        # systemd does not start a service whose credential is missing, unless that has a default: here an empty line.
        lines += [f"SetCredential={name}:\\n" for name in names if name not in required_names]
        credentials_drop_in = self.plan_drop_in("credentials", lines)
        return {**self.plan_unit_file(prefix), **files, **credentials_drop_in, installed_config: config_text}

    def write(self, files: Mapping[Path, str], prefix: Path) -> list[str]:
        """Write a plan, delete the drop-ins of earlier plans, and return a line of output for each file.

        Raise Refused if the user may not write the files.
        """
        lines = []
        for path, content in files.items():
            is_drop_in = path.parent == UNIT_DIR / f"{self.file_name}.d"
            existing = read_if_present(prefix / path) if is_drop_in else None
            if existing and not existing.startswith(GENERATED_HEADER):  # the user has written this drop-in
                backup_path = prefix / f"{path}.old"
                _write_if_changed(backup_path, existing, secret=True)
                lines.append(
                    f"kept the earlier {path.name} as {backup_path}, which has no effect; "
                    f"add your own settings with `systemctl edit {self.name}`"
                )
            is_certificate = "BEGIN CERTIFICATE" in content and "PRIVATE KEY" not in content
            _write_if_changed(prefix / path, content, secret=path.parent == CONFIG_DIR and not is_certificate)
        for path in (prefix / UNIT_DIR / f"{self.file_name}.d").glob("*.conf"):
            if path.relative_to(prefix) not in files and (read_if_present(path) or "").startswith(GENERATED_HEADER):
                path.unlink()
        return [*lines, *(f"wrote {prefix / path}" for path in files)]

    def start(self) -> str:
        """Enable and restart the service, and return a line for the user.

        Raise Refused if it does not start, and ConfigError if the machine has no systemd.
        """
        _systemctl("daemon-reload")
        _systemctl("enable", self.file_name)
        _systemctl("restart", self.file_name)
        return (
            f"{self.file_name} is enabled and runs; see `systemctl status {self.name}` and `journalctl -u {self.name}`"
        )

    def install(self, files: Mapping[Path, str], prefix: Path, start: bool, show: bool) -> str:
        """Write a plan, start the service if `start` is set, and return the text for the user.

        With `show`, only return the plan as text, without its secrets.
        """
        if show:
            return "\n".join(
                f"# {prefix / path}\n{'(a copy)' if path.parent == CONFIG_DIR else content}"
                for path, content in files.items()
            )
        lines = self.write(files, prefix)
        next_step_hint = f"next: systemctl daemon-reload && systemctl enable --now {self.file_name}"
        return "\n".join([*lines, self.start() if start and prefix == Path("/") else next_step_hint])

    def _program_path(self) -> Path:
        program = Path(sys.executable).parent / self.name
        if not program.exists():
            raise ConfigError(f"{program} does not exist; install foglearn into the environment of {sys.executable}")
        if is_hidden_from_services(program):
            raise ConfigError(
                f"{program} is not visible to a service (ProtectHome); "
                "install the Debian package, or make an environment in /opt/foglearn (see `fogctl docs install`)"
            )
        return program

    def _other_service_using(self, path: Path, prefix: Path) -> str:
        """Return the name of another service that loads this file, or '' if there is none."""
        credential_files = [
            file
            for file in (prefix / UNIT_DIR).glob("fog-*.service.d/credentials.conf")
            if file.parent.stem != self.file_name
        ]
        return next((file.parent.stem for file in credential_files if f":/{path}\n" in _read_text(file)), "")


def referenced_files(config_path: Path, keys: Iterable[str]) -> list[str]:
    """Return the names of the files that a valid configuration refers to under `keys`.

    Raises:
        ConfigError: A file is not beside the configuration. The exception is a certificate at an absolute path that
            services can see.
    """
    try:
        document = yaml.safe_load(_read_text(config_path)) or {}
    except yaml.YAMLError:  # its text quotes the line, which may hold a password
        raise ConfigError(
            f"{config_path}: a service needs plain YAML; indent with ordinary spaces, and put odd values in quotes"
        ) from None
    name_by_key = {}
    for key in keys:
        section, _, leaf_key = key.rpartition(".")
        settings = (document.get(section) or {}) if section else document
        name_by_key[key] = settings.get(leaf_key) or ""
    return _credential_names(config_path, name_by_key)


def _credential_names(config_path: Path, name_by_key: Mapping[str, str]) -> list[str]:
    """Return the names of the files that must be copied for a service. It raises as `referenced_files` does."""
    names = set()
    for key, name in name_by_key.items():
        if Path(name).name == name:  # a file name without a folder, or "" if the key is not set
            names.add(name)
            continue
        is_visible_certificate = (
            key.endswith(CERTIFICATE_KEY_SUFFIXES)
            and Path(name).is_absolute()
            and not is_hidden_from_services(Path(name))
        )
        if not is_visible_certificate:
            raise ConfigError(
                f"{config_path}: {key}: for a service put the file beside this one and write the bare name; "
                f"it is copied to /{CONFIG_DIR}"
            )
    return sorted(names - {""})


def is_hidden_from_services(path: Path) -> bool:
    return any(path.is_relative_to(folder) for folder in HIDDEN_FOLDERS)


def unit_templates() -> dict[str, str]:
    """Return the text of the systemd files that come with foglearn, by relative path.

    They are in the source tree's systemd/, or in the environment's share/foglearn/systemd. Raise ConfigError if they
    are in neither.
    """
    for folder in (Path(__file__).parents[3] / "systemd", Path(sys.prefix) / "share/foglearn/systemd"):
        if any(folder.glob("fog-*.service")):
            return {str(path.relative_to(folder)): _read_text(path) for path in folder.rglob("*.*")}
    raise ConfigError(
        "the systemd units are not part of this installation; install the wheel, or run from a source tree"
    )


def read_if_present(path: Path) -> str | None:
    """Return a file's text, or None if it is missing or this user may not read it."""
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None


def _read_text(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"{path}: cannot read: {error.strerror}") from None
    except UnicodeDecodeError:
        raise ConfigError(f"{path}: cannot read: not text in UTF-8") from None


def _write_if_changed(path: Path, content: str, secret: bool) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        if read_if_present(path) != content or (secret and path.stat().st_mode & 0o077):
            write_text_atomically(path, content, secret)
    except PermissionError:
        raise Refused(f"may not write {path}; run it with sudo, or see what it would do with --print") from None
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}") from None


def _systemd_version() -> int | None:
    """Return the version of systemd, or None if the machine has none."""
    try:
        output = subprocess.run(["systemctl", "--version"], check=False, capture_output=True, text=True).stdout
    except OSError:
        return None
    match = re.match(r"systemd (\d+)", output)
    return int(match[1]) if match else None


def _systemctl(*arguments: str) -> None:
    try:
        subprocess.run(["systemctl", *arguments], check=True, capture_output=True, text=True)
    except FileNotFoundError:
        raise ConfigError(
            "systemctl is not on PATH: this machine has no systemd; "
            "the files are written, start the program your own way"
        ) from None
    except subprocess.CalledProcessError as error:
        raise Refused(f"systemctl {' '.join(arguments)}: {(error.stderr or '').strip() or error.returncode}") from None
