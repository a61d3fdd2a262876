"""Manages the MQTT users of a fleet through RabbitMQ's management API (ADR 68).

RabbitMQ turns a topic into a routing key, with `.` for `/` and `*` for `+`, and matches that against a regular
expression. It checks a subscription's filter, not each message. A user without topic permissions may use every topic,
so these are set first and never deleted.

A user's marker is a text, stored as its RabbitMQ tag, that says whether it is a regular member of the fleet (and of
which kind), a temporary user with which a new node enrols, or blocked.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import logging
import queue
import re
import threading
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final
from urllib.parse import quote

import msgspec

from fog_common.bus.base import BrokerConfig
from fog_common.bus.tls import certificate_refusal, tls_context
from fog_common.errors import FogError, Refused, Unreachable
from fog_common.ids import COORDINATOR
from fog_common.wire import topics
from fog_coordinator.security.user_directories import UserListing
from fog_coordinator.shell.config import RabbitMQConfig
from fog_coordinator.state.effects import BLOCKED_MARKER, MEMBER_PREFIX, ChangeUsers, UserChange

log = logging.getLogger(__name__)

TIMEOUT_S: Final = 3.0
API_ERRORS: Final = (OSError, http.client.HTTPException, msgspec.DecodeError, FogError)
RESOURCE_PERMISSIONS: Final = {
    "configure": "^mqtt-subscription-",
    **dict.fromkeys(("write", "read"), r"^(mqtt-subscription-|amq\.topic$)"),
}
"""The queues and the exchange that the MQTT plugin uses for a client."""


def topic_permissions(fleet: str, kind: str) -> dict[str, str]:
    """Return the topic permissions of a "node", "device", "operator" or "coordinator".

    Each user may publish only under its own name, and reads the topics addressed to it. RabbitMQ fills in `{username}`.
    After the fleet's prefix, the topics are:

        d2d/SITE/RECEIVER/SENDER/KIND    a message within a site (device to device)
        to/SITE/RECEIVER/SENDER/KIND     a message to another site, or to or from the coordinator
        cast/SCOPE/GROUP/SENDER/KIND     a broadcast
        ctl/SENDER/KIND                  an operator's request to the coordinator
        node/NODE/presence               whether a node is connected

    KIND says what a message carries. A broadcast's SCOPE is a site or `all`, and its GROUP is one role in one job. In
    the patterns below, `+` is not a regex quantifier. It stands for one topic level, and `fleet_regex` replaces it.
    """
    username = "{username}"
    write_patterns = [f"(d2d|to)/+/+/{username}/+"]
    # A subscription's filter may have a wildcard, which arrives as `*`, in place of "d2d" or "to".
    read_patterns = [rf"(d2d|to|\*)/+/{username}/(#|+/+)"]
    if kind == "device":
        write_patterns = [f"(d2d|to)/+/(?!{COORDINATOR}/)+/{username}/+"]  # to anyone but the coordinator
    elif kind == "operator":
        write_patterns += [f"ctl/{username}/+"]
    else:
        write_patterns += [f"cast/+/+/{username}/+", f"node/{username}/presence"]
        read_patterns += ["cast/+/+/+/+"]
        if kind == "coordinator":
            read_patterns += ["node/+/presence", "ctl/+/+"]
        else:
            read_patterns += [f"node/{username}/presence"]

    def fleet_regex(patterns: list[str]) -> str:
        return f"{topics.PREFIX}/{fleet}/({'|'.join(patterns)})".replace("+", "[^.#]+")

    return _permissions([fleet_regex(write_patterns)], [fleet_regex(read_patterns)])


def _permissions(write_patterns: Iterable[str], read_patterns: Iterable[str]) -> dict[str, str]:
    """Join the patterns into RabbitMQ's permissions. Without patterns, nothing matches."""

    def routing_key_regex(patterns: Iterable[str]) -> str:
        return rf"^({'|'.join(patterns) or '(?!)'})\z".replace("/", r"\.")

    return {
        "exchange": "amq.topic",
        "write": routing_key_regex(write_patterns),
        "read": routing_key_regex(read_patterns),
    }


def connect_api(endpoint: BrokerConfig, config: RabbitMQConfig) -> http.client.HTTPSConnection:
    """Return a connection to the management API of one RabbitMQ node. It opens with the first call."""
    return http.client.HTTPSConnection(endpoint.host, config.port, timeout=TIMEOUT_S, context=tls_context(endpoint))


def call_api(
    api: http.client.HTTPSConnection,
    config: RabbitMQConfig,
    method: str,
    path: str,
    body: object = None,
    also_accept: int | None = None,
) -> bytes:
    """Return the API's answer, or raise one of API_ERRORS. The status `also_accept` does not count as an error."""
    login = base64.b64encode(f"{config.username}:{config.password}".encode()).decode()
    headers = {"Authorization": f"Basic {login}", "Content-Type": "application/json"}
    api.request(method, f"/api/{path}", None if body is None else msgspec.json.encode(body), headers)
    response = api.getresponse()
    content = response.read()
    if response.status in (401, 403):
        raise Refused(f"refuses user {config.username!r}; check rabbitmq.username and rabbitmq.password")
    if response.status >= 300 and response.status != also_accept:
        raise Unreachable(f"answers {method} {path} with status {response.status}")
    return content


def describe_api_error(error: Exception, endpoint: BrokerConfig, config: RabbitMQConfig) -> str:
    if isinstance(error, FogError):
        detail = str(error)
    else:
        detail = certificate_refusal(error, endpoint) or f"cannot be reached: {error}"
    return f"RabbitMQ's management API at {endpoint.host}:{config.port} {detail}"


class _User(msgspec.Struct):
    name: str
    password_hash: str = ""
    hashing_algorithm: str | None = None
    tags: list[str] = []


class RabbitMQUsers:
    """Applies batches of user changes on its own thread, so that slow HTTP calls do not block the coordinator."""

    def __init__(
        self, broker: BrokerConfig, config: RabbitMQConfig, fleet: str, is_leader: Callable[[], bool] = lambda: True
    ) -> None:
        """Set up the client. `is_leader` is asked before every call, as a standby coordinator must change nothing."""
        self._endpoints = deque(broker.endpoints)
        self._config = config
        self._fleet = fleet
        self._is_leader = is_leader
        self._users: dict[str, _User] = {}
        self._batches: queue.SimpleQueue[tuple[ChangeUsers, Callable[[UserListing], None]]] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run_batches, name="broker users", daemon=True)

    def submit(self, batch: ChangeUsers, on_done: Callable[[UserListing], None]) -> None:
        """Perform a batch on the thread, which then calls `on_done`."""
        self._batches.put((batch, on_done))
        if self._thread.ident is None:
            self._thread.start()

    def run(self, batch: ChangeUsers) -> UserListing:
        """Perform a batch at the first RabbitMQ node that answers. Errors are returned in the listing, not raised."""
        reason = None
        for _ in range(len(self._endpoints)):
            broker = self._endpoints[0]
            try:
                with contextlib.closing(connect_api(broker, self._config)) as api:
                    errors = [error for change in batch.changes if (error := self._apply_change(api, change))]
                    users = msgspec.json.decode(self._request(api, "GET", "users"), type=list[_User])
                    self._users = {user.name: user for user in users}
                markers = {name: self._marker_of(user) for name, user in self._users.items()}
                return UserListing(batch.batch, markers, "; ".join(errors[:3]) or None)
            except API_ERRORS as error:
                reason = describe_api_error(error, broker, self._config)
                if isinstance(error, Refused):
                    break
            self._endpoints.rotate()
        return UserListing(batch.batch, None, reason)

    def _run_batches(self) -> None:
        last_logged_error = None
        while True:
            batch, on_done = self._batches.get()
            listing = self.run(batch)
            # The error goes to the log, because operators may not have a user yet with which to ask for it.
            if listing.error not in (None, last_logged_error):
                log.error("%s", listing.error)
            last_logged_error = listing.error
            on_done(listing)

    def _marker_of(self, user: _User) -> str:
        """Return the user's marker, or "?" to have it rewritten if its password differs from the configured one.

        A blocked user keeps its marker whatever its password.
        """
        marker = " ".join(user.tags).replace("_", " ")
        if marker == BLOCKED_MARKER:
            return marker
        configured_hash = self._config.password_hashes.get(user.name, user.password_hash)
        return marker if configured_hash == user.password_hash else "?"

    def _apply_change(self, api: http.client.HTTPSConnection, change: UserChange) -> str | None:
        """Change one user and return None, or return the reason why it is left alone.

        The marker is written last, so that an interrupted change is repeated.
        """
        name = quote(change.user, safe="")
        temporary_user = change.temporary_user
        old_user = self._users.get(change.user, _User(""))
        if any(not tag.startswith("foglearn") for tag in old_user.tags):
            return f"RabbitMQ's user {change.user!r} has the tag {old_user.tags[0]!r}, so it is not one of the fleet's"
        login = {
            "password_hash": old_user.password_hash,
            "hashing_algorithm": old_user.hashing_algorithm or "rabbit_password_hashing_sha256",
        }
        if change.user in self._config.password_hashes:
            login = {"password_hash": self._config.password_hashes[change.user]}
        if temporary_user is not None:
            login = {"password": temporary_user.password}
            rights = _permissions(
                map(re.escape, temporary_user.publish_topics), map(re.escape, temporary_user.subscribe_topics)
            )
        elif change.marker in ("", BLOCKED_MARKER):
            rights = _permissions((), ())
        else:
            rights = topic_permissions(self._fleet, change.marker.removeprefix(MEMBER_PREFIX))
        # %2F is RabbitMQ's default virtual host, "/".
        if not old_user.name:
            self._request(api, "PUT", f"users/{name}", {**login, "tags": ""})
        self._request(api, "PUT", f"topic-permissions/%2F/{name}", rights)
        # A deleted user may no longer connect, and nor may a blocked one that logs in with a password, as devices do.
        if not change.marker or (change.marker == BLOCKED_MARKER and login["password_hash"]):
            self._request(api, "DELETE", f"permissions/%2F/{name}")
        else:  # a blocked node still connects, and learns from its refused subscriptions that it must stop serving
            self._request(api, "PUT", f"permissions/%2F/{name}", RESOURCE_PERMISSIONS)
        if old_user.name:  # a connection keeps its subscriptions, and caches its rights
            self._request(api, "DELETE", f"connections/username/{name}")
        if change.marker:
            self._request(api, "PUT", f"users/{name}", {**login, "tags": change.marker.replace(" ", "_")})
        else:
            self._request(api, "DELETE", f"users/{name}")
        return None

    def _request(self, api: http.client.HTTPSConnection, method: str, path: str, body: object = None) -> bytes:
        if not self._is_leader():
            raise Refused("is left alone, because this coordinator does not hold the lease")
        return call_api(api, self._config, method, path, body, also_accept=404 if method == "DELETE" else None)
