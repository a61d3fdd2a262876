"""Names that are revoked, and the certificates that each name has had. Pure.

Access is by name, and a stolen node need not show all its certificates. So a revoked name stays revoked.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_common.identity.interfaces import Holder
from fog_coordinator.security.broker_users import BrokerUsers
from fog_coordinator.state.effects import EffectQueue, Row

MOST_SERIALS: Final = 64
"""Certificates that are remembered of one name; those that end first are forgotten."""


class NameRow(Struct, frozen=True):
    """Row of a name in the journal."""

    serials: dict[str, float] = {}
    """Serial number of a certificate, hexadecimal -> Unix time of its end."""
    revoked_by: str = ""
    """An operator; '': the name is not revoked."""


decode_name = msgspec.msgpack.Decoder(NameRow).decode


class Revocations:
    """The revoked names, which the broker is told to bar, and the serial numbers for the revocation list."""

    def __init__(self, rows: Mapping[str, bytes], users: BrokerUsers, out: EffectQueue) -> None:
        """rows: name -> body in the journal."""
        self._users, self._out = users, out
        self._standings = {name: decode_name(body) for name, body in rows.items()}
        self._revoked = {name for name, standing in self._standings.items() if standing.revoked_by}
        for name in sorted(self._revoked):
            users.bar(name)

    def __contains__(self, name: object) -> bool:
        return name in self._revoked

    def revoker(self, name: str) -> str:
        """The operator who has revoked a revoked name."""
        return self._standings[name].revoked_by

    def refusal(self, name: str) -> str | None:
        """Why the name cannot be used, for a person; None if it can."""
        if name not in self._revoked:
            return None
        return f"{name} was revoked by {self.revoker(name)}, and its old certificate would pass for a new one; choose another name"

    def issued(self, holder: Holder) -> None:
        """Remember a certificate, for a later list of revoked ones."""
        standing, serial = self._standings.get(holder.name, NameRow()), f"{holder.serial:x}"
        if serial not in standing.serials:
            serials = sorted({**standing.serials, serial: holder.expires_at}.items(), key=lambda item: item[1])
            self._put(holder.name, replace(standing, serials=dict(serials[-MOST_SERIALS:])))

    def revoke(self, name: str, operator: str) -> None:
        self._revoked.add(name)
        self._put(name, replace(self._standings.get(name, NameRow()), revoked_by=operator))
        self._users.bar(name)

    def serials(self) -> dict[str, list[int]]:
        """Revoked name -> serial numbers of its known certificates."""
        return {name: [int(serial, 16) for serial in self._standings[name].serials] for name in sorted(self._revoked)}

    def _put(self, name: str, standing: NameRow) -> None:
        self._standings[name] = standing
        self._out.write(Row("standings", (name,), msgspec.msgpack.encode(standing)))
