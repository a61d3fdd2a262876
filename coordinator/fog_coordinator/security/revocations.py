"""Tracks the revoked names of nodes and operators, and the certificates that each name has had.

Access is granted by name, and a thief may hold certificates that the coordinator has never seen. A revoked name
therefore stays revoked. Names and certificates are stored in the journal. This module does no I/O, and queues its
writes as effects for the caller to carry out.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_common.identity.interfaces import CertificateHolder, IdentityKeys
from fog_common.identity.revoked_operators import sign_revoked
from fog_common.wire.security.revoked_operators import RevokedOperators
from fog_coordinator.security.broker_users import BrokerUsers
from fog_coordinator.state.effects import EffectQueue, JournalRow

MAX_SERIALS_PER_NAME: Final = 64
"""The number of certificates remembered for one name. Those that expire first are forgotten."""
STORE_REQUEST_INTERVAL_S: Final = 86_400.0
"""How often the time of an operator's last request is written to the journal."""
MAX_UNSIGNED_USERS: Final = 1000
"""The most users whose unsigned requests are remembered, because an open broker lets anybody make up names."""


class CertificateRow(Struct, frozen=True):
    """What the journal's table "standings" stores about one name."""

    serials: dict[str, float] = {}
    """The Unix time at which each certificate expires, by its serial number in hexadecimal."""
    revoked_by: str = ""
    """The operator who revoked the name. It is empty if the name is not revoked."""
    is_operator: bool = False
    last_request_at: float = 0.0
    """The Unix time of a recent signed request of the operator, or 0."""
    last_expires_at: float = 0.0
    """The Unix time at which the certificate that the name has shown last expires, or 0."""
    operator_ca: str = ""
    """The id of the newest CA with whose certificate the operator has signed a request."""


class Revocations:
    """The revoked names, which the broker is told to block, and the serial numbers for the revocation list."""

    def __init__(self, rows: dict[str, CertificateRow], broker_users: BrokerUsers, effects: EffectQueue) -> None:
        """Load the journal's rows, which are given by name, and block the revoked names at the broker."""
        self._broker_users = broker_users
        self._effects = effects
        self._rows = rows
        self._revoked = {name for name, row in self._rows.items() if row.revoked_by}
        self.revoked_operators = {
            name: row.revoked_by for name, row in self._rows.items() if row.revoked_by and row.is_operator
        }
        """For each revoked operator, the one who has revoked it."""
        self.unstored: dict[str, str] = {}
        """For each revoked name that the journal could not take, the operator who has revoked it."""
        self._request_times: dict[str, float] = {}
        self._signed_list: RevokedOperators | None = None
        for name in sorted(self._revoked):
            broker_users.block(name)

    def __contains__(self, name: object) -> bool:
        return name in self._revoked

    def revoked_by(self, name: str) -> str:
        """The operator who has revoked a revoked name."""
        return self.unstored.get(name) or self._rows[name].revoked_by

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
        old_row = row = self._row(certificate_holder.name)
        serial = f"{certificate_holder.serial:x}"
        if serial not in row.serials:
            expiry_times = {**row.serials, serial: certificate_holder.expires_at}
            by_expiry = sorted(expiry_times.items(), key=lambda item: item[1])
            row = replace(row, serials=dict(by_expiry[-MAX_SERIALS_PER_NAME:]))
        if certificate_holder.kind == "operator":
            row = replace(row, is_operator=True, last_expires_at=certificate_holder.expires_at)
        # Two certificates that are in use side by side must not cause a write at each request.
        if row.serials != old_row.serials:
            self._store_row(certificate_holder.name, row)
        self._rows[certificate_holder.name] = row

    def record_request(self, unix_time: float, user: str, signer: CertificateHolder | None) -> None:
        """Remember an operator's request, and the certificate with which it was signed."""
        if signer is not None:
            row = self._row(user)
            is_due = abs(unix_time - row.last_request_at) >= STORE_REQUEST_INTERVAL_S
            self.record_certificate(signer)
            if is_due:
                self._store_row(user, replace(self._rows[user], last_request_at=unix_time))
        if signer is not None or user in self._request_times or len(self._request_times) < MAX_UNSIGNED_USERS:
            self._request_times[user] = unix_time

    def operators(self) -> set[str]:
        """Return the operators that have made a request or are revoked."""
        stored_names = (name for name, row in self._rows.items() if row.is_operator)
        return {*stored_names, *self._request_times, *self.revoked_operators}

    def operator_ca(self, name: str) -> str:
        return self._row(name).operator_ca

    def record_operator_ca(self, name: str, ca: str) -> None:
        self._store_row(name, replace(self._row(name), operator_ca=ca))

    def last_request_at(self, name: str) -> float | None:
        return self._request_times.get(name) or self._row(name).last_request_at or None

    def operator_expiries(self) -> dict[str, float]:
        """Return the Unix time at which the certificate that each operator has shown last expires."""
        return {name: row.last_expires_at for name, row in self._rows.items() if row.last_expires_at}

    def revoke_operator(self, name: str, operator: str) -> None:
        self._rows[name] = replace(self._row(name), is_operator=True)
        self.revoked_operators[name] = operator
        self.revoke(name, operator)

    def revoke_unstored(self, name: str, operator: str, is_operator: bool) -> None:
        """Revoke a name in memory and at the broker, while the journal cannot be written."""
        self._revoked.add(name)
        self.unstored[name] = operator
        if is_operator:
            self.revoked_operators[name] = operator
        self._broker_users.block(name)

    def to_hand_over(self, write_failed: bool) -> tuple[dict[str, str], dict[str, str]]:
        """Return the revoked operators and nodes that the journal may lack, each with the one who has revoked it."""
        revoked_by = {name: self.revoked_by(name) for name in sorted(self._revoked if write_failed else self.unstored)}
        return (
            {name: operator for name, operator in revoked_by.items() if name in self.revoked_operators},
            {name: operator for name, operator in revoked_by.items() if name not in self.revoked_operators},
        )

    def signed_list(self, keys: IdentityKeys | None) -> RevokedOperators | None:
        """Return the list of revoked operators for the nodes, or None if there are none or no keys to sign it."""
        if keys is None or not self.revoked_operators:
            return None
        signed = self._signed_list
        if signed is None or (len(signed.revoked_by), signed.certificate) != (
            len(self.revoked_operators),
            keys.certificate,
        ):
            self._signed_list = sign_revoked(keys, self.revoked_operators)
        return self._signed_list

    def revoke(self, name: str, operator: str) -> None:
        self._revoked.add(name)
        self._store_row(name, replace(self._row(name), revoked_by=operator))
        self._broker_users.block(name)

    def revoked_serials(self) -> dict[str, list[int]]:
        """Return the serial numbers of the known certificates of each revoked name."""
        return {name: [int(serial, 16) for serial in self._row(name).serials] for name in sorted(self._revoked)}

    def _row(self, name: str) -> CertificateRow:
        return self._rows.get(name, CertificateRow())

    def _store_row(self, name: str, row: CertificateRow) -> None:
        self._rows[name] = row
        self._effects.write(JournalRow("standings", (name,), msgspec.msgpack.encode(row)))
