"""The coordinator's handlers for requests to list and revoke operators. This module does no I/O."""

from __future__ import annotations

import difflib
from typing import Final, Literal

from fog_common.errors import ConfigError
from fog_common.ids import COORDINATOR
from fog_common.wire.api.operators import OperatorInfo, OperatorList, OperatorsRevoked, RevokedOperator
from fog_common.wire.api.requests import RevokeOperators
from fog_coordinator.core import Core
from fog_coordinator.security import audit

MAX_FORCED_NAMES: Final = 250
"""The number of revoked operators beyond which `force` adds none. Nodes keep the list for good, so a thief with an
admin's key must not be able to make it too large for a message.
"""


def list_operators(core: Core) -> OperatorList:
    """Return the operators of the configuration, and all others that have made requests or are revoked."""
    names = sorted({*core.operators, *core.revocations.operators()})
    return OperatorList(
        operators=tuple(_operator_info(core, name) for name in names), open=core.operators.is_unrestricted
    )


def _operator_info(core: Core, name: str) -> OperatorInfo:
    role = core.operators.role(name)
    state: Literal["active", "removed", "revoked"] = "active" if role else "removed"
    if name in core.revocations:
        state = "revoked"
    return OperatorInfo(
        name=name,
        role=role,
        state=state,
        revoked_by=core.revocations.revoked_by(name) if state == "revoked" else "",
        last_request_at=core.revocations.last_request_at(name),
        certificate_ends_at=core.revocations.operator_expiries().get(name),
    )


def revoke_operators(core: Core, now: float, user: str, request: RevokeOperators) -> OperatorsRevoked:
    """Revoke all the names for good, or none. A repetition changes nothing, and reports who has confirmed since.

    Raises:
        ConfigError: A name is the user's own, or is not an operator's.
        Refused: The journal cannot be written, so the revocation holds only in this process.
    """
    names = list(dict.fromkeys(request.operators))
    for name in names:
        _check_name(core, user, name)
    _check_known(core, names, request.force)
    if not core.disk_status.writable:
        core.take_over_revocations(now, operators=dict.fromkeys(names, user))
    if unstored_names := [name for name in names if name in core.revocations.unstored]:
        raise core.disk_status.unstored_revocation_error(unstored_names)
    operators = tuple(_revoke(core, now, user, name) for name in names)
    is_barred = all(map(core.broker_users.is_confirmed, names))
    unconfirmed, unreached = core.ingress.nodes_with_old_ingress()
    outdated = tuple(core.node_table.needing_upgrade)
    return OperatorsRevoked(
        operators=operators,
        barred=is_barred if core.broker_users.managed else None,
        unconfirmed=unconfirmed,
        unreached=tuple(name for name in unreached if name not in outdated),
        old_agents=outdated,
    )


def _revoke(core: Core, now: float, user: str, name: str) -> RevokedOperator:
    repeated = name in core.revocations.revoked_operators
    withdrawn = () if repeated else core.revoke_operator(now, name, user)
    return RevokedOperator(
        name=name,
        repeated=repeated,
        jobs=tuple(job.id for job in core.live_jobs if job.user == name),
        loops=tuple(model for model, loop in core.loops.by_model.items() if loop.user == name and not loop.stopped),
        withdrawn=withdrawn,
    )


def _check_name(core: Core, user: str, name: str) -> None:
    # Only an admin gets here, so this also keeps the last admin.
    if name == user:
        raise ConfigError(
            f"{name} is your own name, and another admin must revoke it; "
            "on the server, `fogctl broker init --operator NAME:admin` adds one"
        )
    if name == COORDINATOR:
        raise ConfigError(f"{name!r} is the coordinator's own user, and not an operator")
    record = core.node_table.records.get(name)
    is_admitted = record is not None or name in core.node_table.public_keys
    has_signed = name in core.revocations.operator_expiries()
    # An operator must not escape by announcing itself as a node.
    if name in core.operators or name in core.revocations.revoked_operators or (has_signed and not is_admitted):
        return
    if record is not None and record.device:
        raise ConfigError(f"{name!r} is a device; use `fogctl device revoke {name}`")
    if is_admitted or core.node_table.get(name) is not None or name in core.enrolments or name in core.revocations:
        raise ConfigError(f"{name!r} is a node; use `fogctl node revoke {name}`")


def _check_known(core: Core, names: list[str], force: bool) -> None:
    listed_names = {*core.operators, *core.revocations.operators()}
    # The journal may know an operator only by a job or a change.
    known_names = {
        *listed_names,
        *(job.user for job in core.job_table.jobs),
        *(entry.user for entry in core.audit.last_entries(audit.MAX_ENTRIES) if entry.outcome == "done"),
    }
    unknown_name = next((name for name in names if name not in known_names), None)
    if unknown_name is None:
        return
    problem = f"the coordinator knows no operator {unknown_name!r}"
    if not force:
        close_names = difflib.get_close_matches(unknown_name, sorted(listed_names), n=1)
        hint = f"did you mean {close_names[0]!r}?" if close_names else "`fogctl operator list` shows those it knows."
        raise ConfigError(f"{problem}; {hint} With --force, it revokes the name all the same")
    if len({*core.revocations.revoked_operators, *names}) > MAX_FORCED_NAMES:
        raise ConfigError(
            f"{problem}, and --force revokes at most {MAX_FORCED_NAMES} names in all; "
            "add the name to `operators:` of the coordinator's configuration first"
        )
