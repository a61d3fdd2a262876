"""Role-based access control for operators. It does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from fog_common.wire.api.access_control import OPERATOR_ROLES, OperatorRole


class Operators:
    """The role of each operator, and what it allows.

    In rising order, "read" may look, "submit" may also add jobs and models and change those that the same
    operator has added, and "admin" may do everything.
    """

    def __init__(self, roles: Mapping[str, OperatorRole] | None, revoked_by: Mapping[str, str] = {}) -> None:
        """Take each user's role from the configuration. If `roles` is None, every operator may do everything.

        `revoked_by` is a live view of the revoked operators, who may do nothing whatever their role.
        """
        self._revoked_by = revoked_by
        self.is_unrestricted = roles is None
        self._roles = dict(roles or {})

    def __contains__(self, user: object) -> bool:
        return user in self._roles

    def __iter__(self) -> Iterator[str]:
        return iter(self._roles)

    def role(self, user: str) -> str:
        """Return the user's role, or an empty string if the user is not an operator."""
        if user in self._revoked_by:
            return ""
        return "admin" if self.is_unrestricted else self._roles.get(user, "")

    def may_change(self, user: str, owner: str) -> bool:
        """Whether an operator who may submit may change a job or a model of this owner."""
        return user not in self._revoked_by and (user == owner or self.role(user) == "admin")

    def refusal(self, user: str, command: str, required_role: OperatorRole, owner: str | None = None) -> str | None:
        """Return the reason why the user may not run the command, or None if the user may.

        Pass the job's `owner` if the command is reserved for that user and admins.
        """
        if user in self._revoked_by:
            return f"operator {user} was revoked by {self._revoked_by[user]}; an admin can add one of another name"
        if self.is_unrestricted:
            return None
        role = self._roles.get(user)
        if role is None:
            return (
                f"user {user!r} is not an operator of this fleet; "
                "an admin can add it to `operators:` of the coordinator's configuration"
            )
        if OPERATOR_ROLES.index(role) < OPERATOR_ROLES.index(required_role):
            return f"{command} needs the role {required_role}; operator {user!r} has {role}"
        if owner is not None and not self.may_change(user, owner):
            action = "request this for" if required_role == "read" else "change"
            return (
                f"{command}: the job belongs to {owner or 'an unknown operator'}; "
                f"operator {user!r} may {action} its own jobs only"
            )
        return None
