"""Where AppArmor confines mosquitto to /etc/mosquitto, as on Ubuntu 26.04: its profile, and the rules that let it use a fleet's files."""

from __future__ import annotations

import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fog_common.errors import ConfigError, Refused
from fog_common.system.credentials import write_whole
from fog_common.system.systemd_units import present
from foglearn.fleet.mosquitto import CRL_FILE, OWN_FOLDER

ROOT: Final = Path("/")
PROFILES: Final = "etc/apparmor.d"
READ: Final = ("mosquitto.conf", "passwords", "acl", "ca.crt", "broker.crt", "broker.key", "bridge.crt", "bridge.key", CRL_FILE)
"""The broker's files in a fleet's or a site's folder. The keys of the CA and of the members stay closed to it."""
BEGIN: Final = "# Written by `fogctl broker init --install`, which replaces the lines up to the next mark.\n"
END: Final = "# End of foglearn's lines.\n"
_LOCAL: Final = re.compile(r"^\s*#?include\s+(?:if exists\s+)?<(local/[\w.-]+)>", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Profile:
    file: Path
    additions: Path
    """The file for local rules; `file` itself if it includes none."""

    def has(self, rules: list[str]) -> bool:
        return set(rules) <= {line.strip() for line in (present(self.additions) or "").splitlines()}

    @property
    def remedy(self) -> str:
        """What to do with rules, as the end of a sentence."""
        return f"to {self.additions}, and run `sudo apparmor_parser -r {self.file}`"

    def check(self, rules: list[str]) -> None:
        """ConfigError if `allow` would have to edit the profile itself, which is a package's or the admin's."""
        if self.additions == self.file and not self.has(rules):
            line = "include if exists <local/mosquitto>"
            raise ConfigError(f"AppArmor confines mosquitto, and {self.file} takes no local rules; add `{line}` inside its braces")

    def allow(self, rules: list[str]) -> None:
        """Put the rules beside the admin's own, and load the profile. ConfigError as of `check`. Refused if it cannot be loaded; the file is
        then as before."""
        self.check(rules)
        if self.additions == self.file:
            return
        before = present(self.additions) or ""
        others = re.sub(f"{re.escape(BEGIN)}.*?{re.escape(END)}", "", before, flags=re.DOTALL)
        lines = [*others.splitlines(), BEGIN.strip(), *rules, END.strip()]
        try:
            self.additions.parent.mkdir(exist_ok=True)
            write_whole(self.additions, "".join(f"{line}\n" for line in lines), secret=False)
        except OSError as error:
            raise Refused(f"AppArmor confines mosquitto, and {self.additions} cannot be written: {error.strerror}") from None
        if why := self._load():
            write_whole(self.additions, before, secret=False)
            raise Refused(f"AppArmor confines mosquitto, and {self.file} cannot be loaded: {why}; correct that, and run this again")

    def _load(self) -> str | None:
        """Returns the problem, or None."""
        try:
            done = subprocess.run(["apparmor_parser", "-r", "-T", "-W", str(self.file)], check=False, capture_output=True, text=True)
        except OSError as error:
            return f"apparmor_parser: {error.strerror}"
        return (" ".join(done.stderr.split()) or f"apparmor_parser ended with code {done.returncode}") if done.returncode else None


def profile() -> Profile | None:
    """mosquitto's profile; None if it has none, if that is disabled, or if the kernel runs without AppArmor. Needs no rights."""
    if (present(ROOT / "sys/module/apparmor/parameters/enabled") or "").strip() != "Y":
        return None
    for name in ("mosquitto", "usr.sbin.mosquitto"):
        file = ROOT / PROFILES / name
        if (text := present(file)) is not None and not (ROOT / PROFILES / "disable" / name).exists():
            local = _LOCAL.search(text)
            return Profile(file, ROOT / PROFILES / local[1] if local else file)
    return None


def fleet_rules(folder: Path, plugin: str) -> list[str]:
    """For a broker on the files of `fogctl broker init`."""
    at = _literal(folder)
    return [f'"{at}/{{{",".join(READ)}}}" r,', f'"{at}/{OWN_FOLDER}/{{,*}}" rwk,', f'"{_literal(Path(plugin))}" mr,']


def temporary_rule(folder: Path) -> str:
    """For the brokers of demos and tests, whose files lie anywhere in the folder for temporary files."""
    return f'owner "{_literal(folder)}/**" rwk,'


def _literal(path: Path) -> str:
    """The path as a pattern that matches it alone."""
    return re.sub(r'[][{}*?^"\\,@\x00-\x1f]', lambda found: f"\\x{ord(found[0]):02x}", str(path))
