"""Seals a machine's handover between a node and the coordinator, if both have a certificate."""

from __future__ import annotations

from fog_common.errors import WireError
from fog_common.identity.envelopes import open_envelope, seal_envelope
from fog_common.identity.interfaces import CertificateHolder, IdentityKeys
from fog_common.wire.serving.alarms import MAX_HANDOVER_BYTES, Handover, MachineId


def seal_handover(
    keys: IdentityKeys | None, peer: CertificateHolder | None, job: str, machine: MachineId, content: bytes
) -> Handover:
    if keys and peer and content:
        return Handover(machine, seal_envelope(keys, peer, _purpose(job, machine), content))
    return Handover(machine, content)


def open_handover(keys: IdentityKeys | None, peer: CertificateHolder | None, job: str, handover: Handover) -> bytes:
    """Return the content, or raise WireError."""
    content = handover.body
    if keys and peer:
        if isinstance(content, bytes):
            raise WireError("the handover is not sealed")
        content = open_envelope(keys, content, _purpose(job, handover.machine), (peer.name, peer.kind))
    if not (isinstance(content, bytes) and 0 < len(content) <= MAX_HANDOVER_BYTES):
        raise WireError("the handover cannot be read")
    return content


def _purpose(job: str, machine: MachineId) -> tuple[str, ...]:
    return "handover", job, machine.source, machine.name, machine.series
