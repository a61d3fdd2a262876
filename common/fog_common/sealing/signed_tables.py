"""The coordinator's signature of a sealed job's table, and the job's key inside it. Pure."""

from __future__ import annotations

from functools import cache
from typing import Any, Final

import msgspec
from blake3 import blake3
from msgspec import Struct
from msgspec.structs import astuple, fields, replace

from fog_common.errors import WireError
from fog_common.identity.interfaces import Keys
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.security.job_key import KeyGrant
from fog_common.wire.serving.deployment import Deployment, Release

WRAPPING: Final = b"foglearn job key"
USER_WRAPPING: Final = b"foglearn key of an ingress user"
_encoder = msgspec.msgpack.Encoder(order="deterministic")


def terms_of(table: DesiredJob) -> tuple[object, ...]:
    """The parts of a table that decide what runs and who is a member. table: with all rows that its node knows."""
    return table.job, table.submitted_at, table.user, table.placement, table.inputs, table.files, _unmarked(table.deployment), table.spec


def digest_of(terms: tuple[object, ...]) -> bytes:
    """The same at the coordinator and at the node, also if one of them knows further fields that have their defaults."""
    *typed, spec = terms
    return blake3(_encoder.encode((_plain(typed), msgspec.msgpack.encode(spec)))).digest()  # the keys of a job file need not be sortable


def statement(digest: bytes, table: DesiredJob, node: str, grant: KeyGrant) -> bytes:
    """The bytes that the coordinator signs. digest: of the table's terms."""
    return b"foglearn table of a job: " + _encoder.encode(
        (digest, node, grant.cipher, grant.wrapped, grant.challenge, table.history_seen, float(table.age_s))
    )


def check_grant(keys: Keys, digest: bytes, table: DesiredJob, grant: KeyGrant) -> None:
    """WireError unless the fleet's coordinator has signed this table for the holder of `keys`."""
    signer = keys.holder(grant.certificate)
    if signer.kind != "coordinator":
        raise WireError(f"it is signed by the {signer.kind} {signer.name}, not by the coordinator", "wrong_signature")
    if not keys.is_signed(statement(digest, table, keys.own.name, grant), grant.signature, signer):
        raise WireError("it was altered on its way, or the coordinator is newer than this agent", "wrong_signature")


def _unmarked(deployment: Deployment | None) -> Deployment | None:
    """A deployment without the agent's marks of its files."""

    def bare(release: Release) -> Release:
        return release.marked(lambda file: False)

    if deployment is None:
        return None
    standby = None if deployment.standby is None else bare(deployment.standby)
    return replace(deployment, active=bare(deployment.active), standby=standby, others=tuple(map(bare, deployment.others)))


def _plain(value: Any) -> Any:
    """Builtins in which a struct lacks the fields that have their defaults, and 1.0 is 1: decoding changes neither."""
    if isinstance(value, (str, int)) or value is None:
        return value
    if isinstance(value, Struct):
        return {name: _plain(each) for (name, default), each in zip(_defaults(type(value)), astuple(value), strict=True) if each != default}
    if isinstance(value, (tuple, list)):
        return [_plain(each) for each in value]
    if isinstance(value, dict):
        return {key: _plain(each) for key, each in value.items()}
    return int(value) if isinstance(value, float) and value.is_integer() and abs(value) < 1 << 63 else value


@cache
def _defaults(kind: type[Struct]) -> tuple[tuple[str, object], ...]:
    return tuple((each.name, each.default if each.default_factory is msgspec.NODEFAULT else each.default_factory()) for each in fields(kind))
