"""A folder with a fleet's CA, and with the keys and certificates that are made beside it."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cryptography import x509

from fog_common.bus.tls import CLOCK_SET_AT
from fog_common.errors import ConfigError
from fog_common.identity.authority import Authority
from fog_common.identity.config import IdentityConfig
from fog_common.identity.interfaces import HolderKind
from fog_common.identity.keys import certificate_text, key_text, new_key, point_of, read_certificate, read_key
from fog_common.system.credentials import write_whole

CA_FILE: Final = "ca.crt"
CA_KEY_FILE: Final = "ca.key"
VALID_S: Final = 10 * 365 * 86_400


def check_clock() -> None:
    """ConfigError if a new certificate would end before it begins."""
    if time.time() < CLOCK_SET_AT:
        raise ConfigError("this machine's clock is before 2000; set it, because the expiry dates of certificates depend on it")


class Identities:
    """Makes the CA unless the folder has one. ConfigError if its files are damaged."""

    def __init__(self, folder: Path, fleet: str) -> None:
        self.folder, self.ca, self.ca_key = folder, folder / CA_FILE, folder / CA_KEY_FILE
        if not self.ca.exists():
            folder.mkdir(parents=True, exist_ok=True)
            authority = Authority.new(fleet)
            write_whole(self.ca_key, key_text(authority.key), secret=True)
            write_whole(self.ca, certificate_text(authority.certificate), secret=False)
        self.authority = Authority.read(str(self.ca), str(self.ca_key))

    def hosts_of(self, broker: str) -> list[str]:
        """Names and addresses in a broker's certificate; [] without one."""
        file = self._file(broker, "broker", "crt")
        if not file.exists():
            return []
        names = read_certificate(str(file), "the broker's certificate").extensions.get_extension_for_class(x509.SubjectAlternativeName)
        return [str(name.value) for name in names.value]

    def of(self, name: str, kind: HolderKind, hosts: Sequence[str] = (), valid_s: float = VALID_S) -> IdentityConfig:
        """Write a new certificate, for the key that the name has or a new one. hosts: see Authority.issue."""
        key_file, certificate_file = self._file(name, kind, "key"), self._file(name, kind, "crt")
        if not key_file.exists():
            write_whole(key_file, key_text(new_key()), secret=True)
        point = point_of(read_key(str(key_file), f"key of {name}").public_key())
        write_whole(certificate_file, certificate_text(self.authority.issue(name, kind, point, time.time() + valid_s, hosts)), secret=False)
        return IdentityConfig(str(self.ca), str(certificate_file), str(key_file))

    def _file(self, name: str, kind: HolderKind, ending: str) -> Path:
        return self.folder / (f"{kind}.{ending}" if name == kind else f"{kind}-{name}.{ending}")
