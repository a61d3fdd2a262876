"""Tracks the revoked node names, and the certificates that each name has had.

Access is granted by name, and a stolen node may hold certificates that the coordinator has never seen. A revoked name
therefore stays revoked. Names and certificates are stored in the journal, the coordinator's database. This module does
no I/O, and queues its writes as effects for the caller to carry out.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_common.identity.interfaces import CertificateHolder
from fog_coordinator.security.broker_users import BrokerUsers
from fog_coordinator.state.effects import EffectQueue, JournalRow

MAX_SERIALS_PER_NAME: Final = 64
"""The number of certificates remembered for one name. Those that expire first are forgotten."""


class CertificateRow(Struct, frozen=True):
    """What the journal's table "standings" stores about one name."""

    serials: dict[str, float] = {}
    """The Unix time at which each certificate expires, by its serial number in hexadecimal."""
    revoked_by: str = ""
    """The operator who revoked the name. It is empty if the name is not revoked."""


decode_certificate_row = msgspec.msgpack.Decoder(CertificateRow).decode


class Revocations:
    """The revoked names, which the broker is told to block, and the serial numbers for the revocation list."""

    def __init__(self, rows: Mapping[str, bytes], broker_users: BrokerUsers, effects: EffectQueue) -> None:
        """Load the journal's rows, which are given by name, and block the revoked names at the broker."""
        self._broker_users = broker_users
        self._effects = effects
        self._rows = {name: decode_certificate_row(body) for name, body in rows.items()}
        self._revoked = {name for name, row in self._rows.items() if row.revoked_by}
        for name in sorted(self._revoked):
            broker_users.block(name)

    def __contains__(self, name: object) -> bool:
        return name in self._revoked

    def revoked_by(self, name: str) -> str:
        """The operator who has revoked a revoked name."""
        return self._rows[name].revoked_by

    def refusal(self, name: str) -> str | None:
        """Return the reason why the name cannot be used, or None if it can."""
        if name not in self._revoked:
            return None
        return (
            f"{name} was revoked by {self.revoked_by(name)}, and its old certificate would pass for a new one; "
            "choose another name"
        )

    def record_certificate(self, certificate_holder: CertificateHolder) -> None:
        """Remember a certificate, for a later list of revoked ones."""
        row = self._rows.get(certificate_holder.name, CertificateRow())
        serial = f"{certificate_holder.serial:x}"
        if serial not in row.serials:
            expiry_times = {**row.serials, serial: certificate_holder.expires_at}
            by_expiry = sorted(expiry_times.items(), key=lambda item: item[1])
            self._store_row(certificate_holder.name, replace(row, serials=dict(by_expiry[-MAX_SERIALS_PER_NAME:])))

    def revoke(self, name: str, operator: str) -> None:
        self._revoked.add(name)
        self._store_row(name, replace(self._rows.get(name, CertificateRow()), revoked_by=operator))
        self._broker_users.block(name)

    def revoked_serials(self) -> dict[str, list[int]]:
        """Return the serial numbers of the known certificates of each revoked name."""
        return {name: [int(serial, 16) for serial in self._rows[name].serials] for name in sorted(self._revoked)}

    def _store_row(self, name: str, row: CertificateRow) -> None:
        self._rows[name] = row
        self._effects.write(JournalRow("standings", (name,), msgspec.msgpack.encode(row)))
