"""The interface for managing an MQTT broker's users from the coordinator, with adapters for mosquitto and RabbitMQ.

A user's marker is a short text at the broker that says whether it is a member (a regular user, such as a node or an
operator), a temporary user with which a new node enrols, or blocked. The adapters do no I/O. They return an effect,
which the caller carries out.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, Protocol

import msgspec
from msgspec import Struct

from fog_common.errors import WireError
from fog_coordinator.state.effects import (
    BLOCKED_MARKER,
    TEMPORARY_USER_PREFIX,
    ChangeUsers,
    Effect,
    SendToBroker,
    UserChange,
)

COMMAND_TOPIC: Final = "$CONTROL/dynamic-security/v1"
RESPONSE_TOPIC: Final = f"{COMMAND_TOPIC}/response"
USERS_PER_BATCH: Final = 20
"""Batches are small, because mosquitto rewrites its whole file after each command and delivers no message meanwhile."""
_ACL_TYPES: Final = ("publishClientSend", "publishClientReceive", "subscribePattern")


class UserListing(Struct, frozen=True):
    """The broker's answer to a batch of changes."""

    batch: str
    markers: dict[str, str] | None
    """Each user's marker (see UserChange), or None if the users could not be listed."""
    error: str | None = None


class UserDirectory(Protocol):
    """How one kind of broker is asked to change its users. `remedy` is the advice that is shown if it does not."""

    needs_members: bool
    """Whether a member, despite its certificate or password, has access only once the coordinator creates its user."""
    batch_size: int
    timeout_s: float
    """Time after which a batch without an answer is repeated."""
    remedy: str

    def request(self, batch: str, changes: tuple[UserChange, ...]) -> Effect:
        """Return the effect that makes the changes. It is answered with a UserListing."""


class ManagementApi:
    """The adapter for RabbitMQ. `fog_coordinator.shell.rabbitmq` makes the HTTP calls, and always answers."""

    needs_members = True
    batch_size = 50
    timeout_s = 120.0
    remedy = "check that most of its nodes are up, and `rabbitmq:` in the coordinator's configuration"

    def request(self, batch: str, changes: tuple[UserChange, ...]) -> Effect:
        return ChangeUsers(batch, changes)


class DynamicSecurity:
    """The adapter for mosquitto's dynamic security plugin, which takes commands over MQTT."""

    needs_members = False
    batch_size = USERS_PER_BATCH
    timeout_s = 2.0
    remedy = "start it with the files of `fogctl broker init`, or set `dynamic_security: false`"

    def request(self, batch: str, changes: tuple[UserChange, ...]) -> Effect:
        commands = [command for change in changes for command in _commands(change)]
        commands.append({"command": "listClients", "verbose": True, "correlationData": batch})
        return SendToBroker(COMMAND_TOPIC, msgspec.json.encode({"commands": commands}))

    @staticmethod
    def parse_listing(payload: bytes) -> UserListing:
        """Parse a message from RESPONSE_TOPIC. Raise WireError if it is not an answer of the plugin."""
        try:
            responses = msgspec.json.decode(payload, type=_Responses).responses
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise WireError(f"not an answer of the broker's plugin: {error}", "bad_broker_answer") from None
        if not responses or (listing := responses[-1].data) is None:
            return UserListing("", None)
        # The marker is stored as `textname`. A user must be disabled exactly if it is marked as blocked. Otherwise its
        # marker is reported as "?".
        markers = {
            client.username: client.textname if client.disabled == (client.textname == BLOCKED_MARKER) else "?"
            for client in listing.clients
        }
        errors = [
            response.error
            for response in responses
            if response.error and response.command.startswith("create") and "exists" not in response.error
        ]
        return UserListing(responses[-1].correlation_data, markers, ascii(errors[0][:100]) if errors else None)


class _Client(Struct):
    username: str
    textname: str = ""
    disabled: bool = False


class _Listing(Struct):
    clients: list[_Client] = []


class _Response(Struct, rename="camel"):
    command: str = ""
    error: str | None = None
    correlation_data: str = ""
    data: _Listing | None = None


class _Responses(Struct):
    responses: list[_Response]


def _commands(change: UserChange) -> Iterator[dict[str, Any]]:
    """Yield the commands that replace the user's entry. The broker handles no other message between them."""
    user = change.user
    user_role = TEMPORARY_USER_PREFIX + change.user
    yield {"command": "deleteClient", "username": user}
    yield {"command": "deleteRole", "rolename": user_role}
    client = {"command": "createClient", "username": user, "textname": change.marker}
    if (temporary_user := change.temporary_user) is not None:
        yield _create_role_command(user_role, temporary_user.publish_topics, temporary_user.subscribe_topics)
        yield {**client, "password": temporary_user.password, "roles": [{"rolename": user_role}]}
    elif change.marker:  # a blocked user; with an empty marker, the user stays deleted
        yield _create_role_command(BLOCKED_MARKER, (), ())
        yield {**client, "roles": [{"rolename": BLOCKED_MARKER}]}
        yield {"command": "disableClient", "username": user}


def _create_role_command(
    name: str, publish_topics: tuple[str, ...], subscribe_topics: tuple[str, ...]
) -> dict[str, Any]:
    """Return the command for a role that allows these topics and denies all others.

    The denial is explicit because the plugin leaves a topic without a rule to mosquitto's ACL file.
    """
    allowed = [
        (acl_type, topic)
        for acl_type, topics in zip(_ACL_TYPES, (publish_topics, subscribe_topics, subscribe_topics), strict=True)
        for topic in topics
    ]
    rules = [{"acltype": acl_type, "topic": topic, "priority": 1, "allow": True} for acl_type, topic in allowed]
    rules += [{"acltype": acl_type, "topic": "#", "priority": 0, "allow": False} for acl_type in _ACL_TYPES]
    return {"command": "createRole", "rolename": name, "acls": rules}
