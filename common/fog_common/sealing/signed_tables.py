"""Computes and verifies the coordinator's signature on what it tells a node to run, so the broker cannot forge it.

This applies to sealed (end-to-end encrypted) jobs. The *table* is the `DesiredJob` that tells one node what to run and
which nodes are the job's members. It comes with a *grant*, which holds the job's key encrypted for that node, and the
signature over both.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

import msgspec
from blake3 import blake3
from msgspec import Struct
from msgspec.structs import astuple, fields, replace

from fog_common.errors import WireError
from fog_common.identity.interfaces import IdentityKeys
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.security.job_key import KeyGrant
from fog_common.wire.serving.deployment import Deployment, Release

JOB_KEY_CONTEXT: Final = b"foglearn job key"
USER_KEY_CONTEXT: Final = b"foglearn key of an ingress user"
"""The labels under which a job's key is encrypted for a node, and a derived key for a client of a served model."""
_encoder = msgspec.msgpack.Encoder(order="deterministic")


def signed_fields(table: DesiredJob) -> tuple[object, ...]:
    """Return the fields of a table that decide what runs and who is a member.

    `table.placement` must list all tasks that the node knows of, so a table that came as the difference from an earlier
    one is expanded first. `table.inputs` describes the model's inputs and outputs.
    """
    return (
        table.job,
        table.submitted_at,
        table.user,
        table.placement,
        table.inputs,
        table.files,
        _without_file_flags(table.deployment),
        table.spec,
    )


def fields_digest(signed_values: tuple[object, ...]) -> bytes:
    """Return the digest of the result of `signed_fields`.

    Fields that have their default values do not count, so a stored table keeps its digest when a release adds one.
    """
    *typed_values, spec = signed_values
    # The spec (the user's job file) is encoded separately and in its own order, because its keys need not be sortable.
    return blake3(_encoder.encode((_canonical_form(typed_values), msgspec.msgpack.encode(spec)))).digest()


def grant_bytes_to_sign(digest: bytes, table: DesiredJob, node: str, grant: KeyGrant) -> bytes:
    """Return the bytes that the coordinator signs. `digest` is the table's `fields_digest`.

    `grant.wrapped` is the encrypted key, and `grant.challenge` is a random value from the node that proves freshness.
    `table.stored_rounds` and `table.age_s` say how many rounds and seconds of the job have passed.
    """
    return b"foglearn table of a job: " + _encoder.encode(
        (digest, node, grant.cipher, grant.wrapped, grant.challenge, table.stored_rounds, float(table.age_s))
    )


def check_grant(keys: IdentityKeys, digest: bytes, table: DesiredJob, grant: KeyGrant) -> None:
    """Raise WireError unless the fleet's coordinator has signed this table for the holder of `keys`."""
    signer = keys.verify_certificate(grant.certificate)
    if signer.kind != "coordinator":
        raise WireError(f"it is signed by the {signer.kind} {signer.name}, not by the coordinator", "wrong_signature")
    signed_bytes = grant_bytes_to_sign(digest, table, keys.local_holder.name, grant)
    if not keys.is_valid_signature(signed_bytes, grant.signature, signer):
        raise WireError("it was altered on its way, or the coordinator is newer than this agent", "wrong_signature")


def _without_file_flags(deployment: Deployment | None) -> Deployment | None:
    """Return the deployment without the flags that the node's agent sets later, on the files that it has stored."""

    def clear_flags(release: Release) -> Release:
        return _without_time_conventions(release.mark_stored_files(lambda file: False))  # marks none as stored

    if deployment is None:
        return None
    standby = None if deployment.standby is None else clear_flags(deployment.standby)
    stable = deployment.stable_release and _without_time_conventions(deployment.stable_release)
    return replace(
        deployment,
        active=clear_flags(deployment.active),
        standby=standby,
        stable_release=stable,
        other_releases=tuple(map(clear_flags, deployment.other_releases)),
    )


def _without_time_conventions(release: Release) -> Release:
    """Leave out how the training tables wrote their times. Only clients use that.

    The tables that nodes have stored were signed without it, and would no longer verify if it counted.
    """
    signature = release.export.signature
    if not signature.conventions:
        return release
    conventions = TableConventions(missing=signature.conventions.missing) or msgspec.UNSET
    return replace(release, export=replace(release.export, signature=replace(signature, conventions=conventions)))


def _canonical_form(value: Any) -> Any:
    """Convert a value to built-in types in a form that encoding and decoding do not change.

    Struct fields that have their default value are left out, and a float such as 1.0 becomes an integer.
    """
    if isinstance(value, (str, int)) or value is None:
        return value
    if isinstance(value, Struct):
        return {
            name: _canonical_form(item)
            for (name, default), item in zip(_field_defaults(type(value)), astuple(value), strict=True)
            if item != default
        }
    if isinstance(value, (tuple, list)):
        return [_canonical_form(item) for item in value]
    if isinstance(value, dict):
        return {key: _canonical_form(item) for key, item in value.items()}
    if isinstance(value, float) and value.is_integer() and abs(value) < 1 << 63:
        return int(value)
    return value


@cache
def _field_defaults(struct_class: type[Struct]) -> tuple[tuple[str, object], ...]:
    """Return each field's name on the wire, which unlike its name in the code never changes, with its default."""
    return tuple(
        (field.encode_name, field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory())
        for field in fields(struct_class)
    )
