"""Lets the MQTT broker mosquitto use the files that fogctl writes for it, on systems where AppArmor confines it.

`fogctl broker init` writes the broker's configuration, certificates and state into a folder of the user's choice, but
Ubuntu 26.04, for example, restricts mosquitto to /etc/mosquitto. This module finds the profile and adds rules to its
local include file.
"""

from __future__ import annotations

import re
import shlex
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
"""The files that the broker may read in its folder. They exclude the private keys of the CA and of the clients."""
BEGIN_MARKER: Final = "# Written by `fogctl broker init --install`, which replaces the lines up to the next mark.\n"
END_MARKER: Final = "# End of foglearn's lines.\n"
_LOCAL_INCLUDE: Final = re.compile(r"^\s*#?include\s+(?:if exists\s+)?<(local/[\w.-]+)>", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Profile:
    """mosquitto's AppArmor profile."""

    file: Path
    local_rules_file: Path
    """The file that the profile includes for local rules, or `file` itself if it includes none."""

    def has_rules(self, rules: list[str]) -> bool:
        return set(rules) <= {line.strip() for line in (read_if_present(self.local_rules_file) or "").splitlines()}

    @property
    def remedy(self) -> str:
        """The end of a sentence that tells the user where to add rules and how to load them."""
        return f"to {self.local_rules_file}, and run `sudo apparmor_parser -r {shlex.quote(str(self.file))}`"

    def check(self, rules: list[str]) -> None:
        """Raise ConfigError if `allow` would have to edit the profile itself, which a package or the admin owns."""
        if self.local_rules_file == self.file and not self.has_rules(rules):
            line = "include if exists <local/mosquitto>"
            raise ConfigError(
                f"AppArmor confines mosquitto, and {self.file} takes no local rules; add `{line}` inside its braces"
            )

    def allow(self, rules: list[str]) -> None:
        """Add the rules to the local rules file, keeping the admin's rules, and reload the profile.

        Raises:
            ConfigError: The profile takes no local rules.
            Refused: The file cannot be written or the profile cannot be loaded. The file keeps its previous content.
        """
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
                f"AppArmor confines mosquitto, and {self.file} cannot be loaded: {reason}; "
                "correct that, and run this again"
            )

    def _load(self) -> str | None:
        """Reload the profile. Return the reason if that fails, and None otherwise."""
        try:
            # -r replaces the loaded profile, -T skips reading the cache of compiled profiles, and -W updates it.
            completed = subprocess.run(
                ["apparmor_parser", "-r", "-T", "-W", str(self.file)], check=False, capture_output=True, text=True
            )
        except OSError as error:
            return f"apparmor_parser: {error.strerror}"
        if not completed.returncode:
            return None
        return " ".join(completed.stderr.split()) or f"apparmor_parser ended with code {completed.returncode}"


def find_profile() -> Profile | None:
    """Return mosquitto's profile, or None if it has none, it is disabled, or AppArmor is off. This needs no root."""
    if (read_if_present(ROOT / "sys/module/apparmor/parameters/enabled") or "").strip() != "Y":
        return None
    for name in ("mosquitto", "usr.sbin.mosquitto"):
        file = ROOT / PROFILES_FOLDER / name
        text = read_if_present(file)
        if text is not None and not (ROOT / PROFILES_FOLDER / "disable" / name).exists():
            include = _LOCAL_INCLUDE.search(text)
            local_rules_file = ROOT / PROFILES_FOLDER / include[1] if include else file
            return Profile(file, local_rules_file)
    return None


def fleet_rules(folder: Path, plugin: str) -> list[str]:
    """Return the rules for a broker that runs on the files of `fogctl broker init`.

    `plugin` is the path of mosquitto's dynamic security plugin, a shared library. In a rule, `r` allows
    reading, `w` writing, `k` locking and `m` mapping as executable code.
    """
    folder_pattern = _escape_pattern(folder)
    return [
        f'"{folder_pattern}/{{{",".join(READABLE_FILES)}}}" r,',
        f'"{folder_pattern}/{STATE_FOLDER}/{{,*}}" rwk,',
        f'"{_escape_pattern(Path(plugin))}" mr,',
    ]


def temporary_rule(folder: Path) -> str:
    """Return the rule for the brokers of demos and tests, whose files can be anywhere under the temporary folder."""
    return f'owner "{_escape_pattern(folder)}/**" rwk,'


def _escape_pattern(path: Path) -> str:
    """Escape a path so that, as an AppArmor pattern, it matches only itself."""
    return re.sub(r'[][{}*?^"\\,@\x00-\x1f]', lambda found: f"\\x{ord(found[0]):02x}", str(path))
