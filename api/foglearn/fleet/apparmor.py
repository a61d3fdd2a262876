"""Where AppArmor confines mosquitto to /etc/mosquitto, as on Ubuntu 26.04: its profile, and the rules that let it use a fleet's files."""

from __future__ import annotations

import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fog_common.errors import ConfigError, Refused
from fog_common.system.credentials import write_text_atomically
from fog_common.system.systemd_units import read_if_present
from foglearn.fleet.mosquitto import CRL_FILE, STATE_FOLDER

ROOT: Final = Path("/")
PROFILES_FOLDER: Final = "etc/apparmor.d"
READABLE_FILES: Final = (
    "mosquitto.conf",
    "passwords",
    "acl",
    "ca.crt",
    "broker.crt",
    "broker.key",
    "bridge.crt",
    "bridge.key",
    CRL_FILE,
)
"""The broker's files in a fleet's or a site's folder. The keys of the CA and of the members stay closed to it."""
BEGIN_MARKER: Final = "# Written by `fogctl broker init --install`, which replaces the lines up to the next mark.\n"
END_MARKER: Final = "# End of foglearn's lines.\n"
_LOCAL_INCLUDE: Final = re.compile(r"^\s*#?include\s+(?:if exists\s+)?<(local/[\w.-]+)>", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Profile:
    file: Path
    local_rules_file: Path
    """The file for local rules; `file` itself if it includes none."""

    def has_rules(self, rules: list[str]) -> bool:
        return set(rules) <= {line.strip() for line in (read_if_present(self.local_rules_file) or "").splitlines()}

    @property
    def remedy(self) -> str:
        """What to do with rules, as the end of a sentence."""
        return f"to {self.local_rules_file}, and run `sudo apparmor_parser -r {self.file}`"

    def check(self, rules: list[str]) -> None:
        """ConfigError if `allow` would have to edit the profile itself, which is a package's or the admin's."""
        if self.local_rules_file == self.file and not self.has_rules(rules):
            line = "include if exists <local/mosquitto>"
            raise ConfigError(
                f"AppArmor confines mosquitto, and {self.file} takes no local rules; add `{line}` inside its braces"
            )

    def allow(self, rules: list[str]) -> None:
        """Put the rules beside the admin's own, and load the profile. ConfigError as of `check`. Refused if it cannot be loaded; the file is
        then as before."""
        self.check(rules)
        if self.local_rules_file == self.file:
            return
        previous_text = read_if_present(self.local_rules_file) or ""
        other_rules = re.sub(f"{re.escape(BEGIN_MARKER)}.*?{re.escape(END_MARKER)}", "", previous_text, flags=re.DOTALL)
        lines = [*other_rules.splitlines(), BEGIN_MARKER.strip(), *rules, END_MARKER.strip()]
        try:
            self.local_rules_file.parent.mkdir(exist_ok=True)
            write_text_atomically(self.local_rules_file, "".join(f"{line}\n" for line in lines), secret=False)
        except OSError as error:
            raise Refused(
                f"AppArmor confines mosquitto, and {self.local_rules_file} cannot be written: {error.strerror}"
            ) from None
        if reason := self._load():
            write_text_atomically(self.local_rules_file, previous_text, secret=False)
            raise Refused(
                f"AppArmor confines mosquitto, and {self.file} cannot be loaded: {reason}; correct that, and run this again"
            )

    def _load(self) -> str | None:
        """Returns the problem, or None."""
        try:
            completed = subprocess.run(
                ["apparmor_parser", "-r", "-T", "-W", str(self.file)], check=False, capture_output=True, text=True
            )
        except OSError as error:
            return f"apparmor_parser: {error.strerror}"
        return (
            (" ".join(completed.stderr.split()) or f"apparmor_parser ended with code {completed.returncode}")
            if completed.returncode
            else None
        )


def find_profile() -> Profile | None:
    """mosquitto's profile; None if it has none, if that is disabled, or if the kernel runs without AppArmor. Needs no rights."""
    if (read_if_present(ROOT / "sys/module/apparmor/parameters/enabled") or "").strip() != "Y":
        return None
    for name in ("mosquitto", "usr.sbin.mosquitto"):
        file = ROOT / PROFILES_FOLDER / name
        if (text := read_if_present(file)) is not None and not (ROOT / PROFILES_FOLDER / "disable" / name).exists():
            local = _LOCAL_INCLUDE.search(text)
            return Profile(file, ROOT / PROFILES_FOLDER / local[1] if local else file)
    return None


def fleet_rules(folder: Path, plugin: str) -> list[str]:
    """For a broker on the files of `fogctl broker init`."""
    folder_pattern = _escape_pattern(folder)
    return [
        f'"{folder_pattern}/{{{",".join(READABLE_FILES)}}}" r,',
        f'"{folder_pattern}/{STATE_FOLDER}/{{,*}}" rwk,',
        f'"{_escape_pattern(Path(plugin))}" mr,',
    ]


def temporary_rule(folder: Path) -> str:
    """For the brokers of demos and tests, whose files lie anywhere in the folder for temporary files."""
    return f'owner "{_escape_pattern(folder)}/**" rwk,'


def _escape_pattern(path: Path) -> str:
    """The path as a pattern that matches it alone."""
    return re.sub(r'[][{}*?^"\\,@\x00-\x1f]', lambda found: f"\\x{ord(found[0]):02x}", str(path))
