"""Changes the files in the folder of `fogctl broker init` while the fleet's certificate authority (CA) is replaced.

While the change lasts, `ca-change.key` holds the keys and certificates of both CAs. `ca.crt` and `coordinator.crt` show
how far it has come, so every step can be repeated.

Each file is replaced atomically, and in such an order that broker and coordinator can start after any of the writes.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from cryptography import x509

from fog_common.errors import ConfigError
from fog_common.identity.authority import CertificateAuthority
from fog_common.identity.keyring import verify_certificate
from fog_common.identity.keys import certificate_der, certificate_pem, read_certificate
from fog_common.identity.pem_files import certificates_pem, read_certificates_der, read_fleet_cas
from fog_common.system.durable_files import sync_folder
from fog_common.wire.text import path_argument
from foglearn.fleet import mosquitto, rabbitmq, site_folder
from foglearn.fleet.broker_folder import Member, cluster_in, members_in
from foglearn.fleet.identities import CA_FILE, CA_KEY_FILE, COORDINATOR_CERTIFICATE, VALIDITY_S, is_issued_by

CHANGE_FILE: Final = "ca-change.key"
_CRL_END: Final = "-----END X509 CRL-----"


class CaFolder:
    """The steps of a change of CA, in their order. `written` collects the files whose content they have changed."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.written: list[Path] = []

    @property
    def is_changing(self) -> bool:
        """Whether a change is under way. All other properties need one."""
        return (self.path / CHANGE_FILE).exists()

    @property
    def new(self) -> CertificateAuthority:
        """The new CA, with the old one as `previous`."""
        return CertificateAuthority.read(str(self.path / CHANGE_FILE), str(self.path / CHANGE_FILE))

    @property
    def old(self) -> CertificateAuthority:
        if (old := self.new.previous) is None:
            raise ConfigError(f"{self.path / CHANGE_FILE} is damaged: it lacks the old CA; restore it from a backup")
        return old

    @property
    def trusts_new(self) -> bool:
        return is_issued_by(self.path / CA_FILE, self.new)

    @property
    def trusts_new_only(self) -> bool:
        return self.trusts_new and len(read_fleet_cas(str(self.path / CA_FILE))) == 1

    @property
    def is_finishing(self) -> bool:
        return is_issued_by(self.path / COORDINATOR_CERTIFICATE, self.new)

    def prepare(self, fleet: str) -> None:
        """Create the new CA, and let the files for the brokers of other machines accept both."""
        serials = self._revoked_serials()
        if not self.is_changing:
            current = CertificateAuthority.read(str(self.path / CA_FILE), str(self.path / CA_KEY_FILE))
            new = current if current.previous is not None else current.successor(fleet)
            self._write(CHANGE_FILE, new.keys_pem + new.certificates_pem, secret=True)
        self._write_revocation_lists(self.new, serials)  # before ca.crt: mosquitto refuses a CA that has no list
        self._update_copies(self.new)

    def trust_both(self) -> None:
        """Give both CAs to this machine's broker, and to the coordinator, which moves the nodes from its next start."""
        self._write(CA_KEY_FILE, self.new.keys_pem, secret=True)
        self._write(CA_FILE, self._ca_text(self.new))

    def move_members(self, kind: str, names: Iterable[str]) -> None:
        """Give these operators or nodes certificates of the new CA, if the folder has their old ones."""
        members = {member.name for member in members_in(self.path) if member.kind == kind}
        for name in sorted(members.intersection(names)):
            self._reissue(certificate_file(name, kind))

    def moved_operators(self) -> list[Member]:
        """Return the operators whose certificate in the folder is of the new CA."""
        operators = [member for member in members_in(self.path) if member.role]
        files = {member: self.path / certificate_file(member.name, member.kind) for member in operators}
        return [member for member, file in files.items() if file.exists() and is_issued_by(file, self.new)]

    def move_servers(self) -> None:
        """Give the coordinator, the brokers and the sites' bridges certificates of the new CA."""
        self._reissue(COORDINATOR_CERTIFICATE)
        self._reissue("broker.crt")
        for site in site_folder.sites_in(self.path):
            for name in _site_certificates(site).values():
                self._reissue(name)
        if not self.trusts_new_only:
            self._update_copies(self.new)

    def trust_new_only(self) -> None:
        new = self.new.without_previous()
        self._write(CA_FILE, self._ca_text(new))
        self._write(CA_KEY_FILE, new.keys_pem, secret=True)
        self._write_revocation_lists(new, self._revoked_serials())
        self._update_copies(new)

    def forget_old(self) -> None:
        (self.path / CHANGE_FILE).unlink()
        sync_folder(self.path)

    def _ca_text(self, authority: CertificateAuthority) -> str:
        """Return the text of `ca.crt`. It keeps any CA that the user has added, such as that of an object store."""
        fleet_cas = (self.new.certificate, self.old.certificate)
        others = [ca for ca in read_certificates_der(str(self.path / CA_FILE), CA_FILE) if ca not in fleet_cas]
        return authority.certificates_pem + certificates_pem(others)

    def _revoked_serials(self) -> list[int]:
        file = self.path / mosquitto.CRL_FILE
        try:
            return revoked_serials(file.read_text(encoding="utf-8")) if file.exists() else []
        except ValueError:
            raise ConfigError(
                f"{file} is damaged; write it again with `fogctl broker crl {path_argument(file)}`"
            ) from None

    def _write_revocation_lists(self, authority: CertificateAuthority, serials: list[int]) -> None:
        file = self.path / mosquitto.CRL_FILE
        if not file.exists():  # RabbitMQ has none
            return
        text = authority.revocation_list(serials)
        if _issuers(text) != _issuers(file.read_text(encoding="utf-8")):
            self._write(file.name, text)

    def _reissue(self, name: str) -> None:
        """Replace a certificate of the old CA with one for the same holder, key and hosts."""
        if not (self.path / name).exists():
            return
        if not is_issued_by(self.path / name, self.old):  # it has been replaced already
            return
        certificate = read_certificate(str(self.path / name), name)
        holder = verify_certificate(certificate_der(certificate), self.old.ca)
        hosts = [
            str(host.value)
            for extension in certificate.extensions
            if isinstance(extension.value, x509.SubjectAlternativeName)
            for host in extension.value
        ]
        issued = self.new.issue(holder.name, holder.kind, holder.public_key, time.time() + VALIDITY_S, hosts)
        self._write(name, certificate_pem(issued))

    def _update_copies(self, authority: CertificateAuthority) -> None:
        """Bring the folders for the brokers of other machines up to date."""
        sources_by_folder = {
            rabbitmq.node_folder(self.path, host): {"broker.crt": "broker.crt"} for host in cluster_in(self.path)
        }
        for site in site_folder.sites_in(self.path):
            sources = _site_certificates(site) | {mosquitto.CRL_FILE: mosquitto.CRL_FILE}
            sources_by_folder[site_folder.site_path(self.path, site)] = sources
        for folder, sources in sources_by_folder.items():
            if not folder.is_dir():
                raise ConfigError(f"{folder} is missing; `fogctl broker init` writes it again")
            for name, source in sources.items():
                self._write(f"{folder.name}/{name}", (self.path / source).read_text(encoding="utf-8"), secret=True)
            self._write(f"{folder.name}/{CA_FILE}", self._ca_text(authority), secret=True)

    def _write(self, name: str, text: str, secret: bool = False) -> None:
        """Replace a file atomically, with its owner and mode in place from the first moment, whatever the umask.

        A new file gets the owner of `ca.key`, so that sudo takes nothing away from a user who runs the coordinator.
        """
        path = self.path / name
        if path.exists() and path.read_bytes() == text.encode():
            return
        owner = (path if path.exists() else self.path / CA_KEY_FILE).stat()
        draft = path.with_name(f".{path.name}.new")
        draft.unlink(missing_ok=True)
        with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as file:
            if os.geteuid() == 0:
                os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
            os.fchmod(file.fileno(), 0o600 if secret else 0o644)
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        draft.replace(path)
        sync_folder(path.parent)
        self.written.append(path)


def certificate_file(name: str, kind: str) -> str:
    return f"{kind}.crt" if name == kind else f"{kind}-{name}.crt"


def revoked_serials(pem: str) -> list[int]:
    """Return the serial numbers in all revocation lists of a PEM text. Raise ValueError if one is damaged."""
    return sorted({entry.serial_number for crl in _parse_lists(pem) for entry in crl})


def _issuers(pem: str) -> list[x509.Name]:
    return [crl.issuer for crl in _parse_lists(pem)]


def _parse_lists(pem: str) -> list[x509.CertificateRevocationList]:
    *blocks, rest = pem.split(_CRL_END)
    if not blocks or "-----BEGIN" in rest:
        raise ValueError("no complete revocation list")
    return [x509.load_pem_x509_crl(f"{block}{_CRL_END}\n".encode()) for block in blocks]


def _site_certificates(site: str) -> dict[str, str]:
    """Map the names of the certificates in a site's folder to their names in the main folder."""
    return {
        "broker.crt": certificate_file(f"site_{site}", "broker"),
        "bridge.crt": certificate_file(mosquitto.bridge_user(site), "bridge"),
    }
