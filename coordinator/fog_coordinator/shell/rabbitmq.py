"""The fleet's users at RabbitMQ: their permissions, and a thread that performs ChangeUsers through the management API (ADR 68).

RabbitMQ turns a topic into a routing key, with `.` for `/` and `*` for `+`, and matches that against a regular expression. It checks a subscription's
filter, not each message. A user without topic permissions may use every topic, so these are set first and never deleted.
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
from fog_common.bus.tls import refusal, tls_context
from fog_common.errors import FogError, Refused, Unreachable
from fog_common.ids import COORDINATOR
from fog_common.wire import topics
from fog_coordinator.security.user_directories import UserListing
from fog_coordinator.shell.config import RabbitMQConfig
from fog_coordinator.state.effects import BARRED, MEMBER, ChangeUsers, UserChange

log = logging.getLogger(__name__)

TIMEOUT_S: Final = 3.0
RESOURCES: Final = {"configure": "^mqtt-subscription-", **dict.fromkeys(("write", "read"), r"^(mqtt-subscription-|amq\.topic$)")}
"""The queues and the exchange that the MQTT plugin uses for a client."""


def topic_permissions(fleet: str, kind: str) -> dict[str, str]:
    """The rights of a node, a device, an operator or the coordinator: each writes only as itself, and reads its own inbox."""
    me = "{username}"
    writes, reads = [f"(d2d|to)/+/+/{me}/+"], [rf"(d2d|to|\*)/+/{me}/(#|+/+)"]
    if kind == "device":
        writes = [f"(d2d|to)/+/(?!{COORDINATOR}/)+/{me}/+"]
    elif kind == "operator":
        writes += [f"ctl/{me}/+"]
    else:
        writes += [f"cast/+/+/{me}/+", f"node/{me}/presence"]
        reads += ["cast/+/+/+/+", *(["node/+/presence", "ctl/+/+"] if kind == "coordinator" else [f"node/{me}/presence"])]
    return _permissions(*([f"{topics.PREFIX}/{fleet}/({'|'.join(rules)})".replace("+", "[^.#]+")] for rules in (writes, reads)))


def _permissions(writes: Iterable[str], reads: Iterable[str]) -> dict[str, str]:
    write, read = (rf"^({'|'.join(patterns) or '(?!)'})\z".replace("/", r"\.") for patterns in (writes, reads))
    return {"exchange": "amq.topic", "write": write, "read": read}


class _User(msgspec.Struct):
    name: str
    password_hash: str = ""
    hashing_algorithm: str | None = None
    tags: list[str] = []


class RabbitMQUsers:
    def __init__(self, broker: BrokerConfig, config: RabbitMQConfig, fleet: str, leads: Callable[[], bool] = lambda: True) -> None:
        """leads: whether this coordinator may still change anything."""
        self._endpoints, self._config, self._fleet, self._leads = deque(broker.endpoints), config, fleet, leads
        self._users: dict[str, _User] = {}
        self._batches: queue.SimpleQueue[tuple[ChangeUsers, Callable[[UserListing], None]]] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="broker users", daemon=True)

    def submit(self, batch: ChangeUsers, done: Callable[[UserListing], None]) -> None:
        """Perform a batch on the thread, which then calls `done`."""
        self._batches.put((batch, done))
        if self._thread.ident is None:
            self._thread.start()

    def run(self, batch: ChangeUsers) -> UserListing:
        """Perform a batch at the first node that answers. Raises nothing."""
        why = None
        for _ in range(len(self._endpoints)):
            broker, port = self._endpoints[0], self._config.port
            try:
                with contextlib.closing(http.client.HTTPSConnection(broker.host, port, timeout=TIMEOUT_S, context=tls_context(broker))) as api:
                    errors = [error for change in batch.changes if (error := self._change(api, change))]
                    self._users = {user.name: user for user in msgspec.json.decode(self._call(api, "GET", "users"), type=list[_User])}
                return UserListing(batch.batch, {name: self._mark(user) for name, user in self._users.items()}, "; ".join(errors[:3]) or None)
            except (OSError, http.client.HTTPException, msgspec.DecodeError, FogError) as error:
                words = str(error) if isinstance(error, FogError) else refusal(error, broker) or f"cannot be reached: {error}"
                why = f"RabbitMQ's management API at {broker.host}:{port} {words}"
                if isinstance(error, Refused):
                    break
            self._endpoints.rotate()
        return UserListing(batch.batch, None, why)

    def _work(self) -> None:
        logged = None
        while True:
            batch, done = self._batches.get()
            listing = self.run(batch)
            if listing.error not in (None, logged):  # operators may have no user yet with which to ask
                log.error("%s", listing.error)
            logged = listing.error
            done(listing)

    def _mark(self, user: _User) -> str:
        """A bar counts whatever the password; another user whose password differs from the configured one is written again."""
        mark = " ".join(user.tags).replace("_", " ")
        return mark if mark == BARRED or self._config.password_hashes.get(user.name, user.password_hash) == user.password_hash else "?"

    def _change(self, api: http.client.HTTPSConnection, change: UserChange) -> str | None:
        """Returns why the user is left alone; None once it is changed. The mark is written last, so that an interrupted change is repeated."""
        name, guest, old = quote(change.user, safe=""), change.guest, self._users.get(change.user, _User(""))
        if any(not tag.startswith("foglearn") for tag in old.tags):
            return f"RabbitMQ's user {change.user!r} has the tag {old.tags[0]!r}, so it is not one of the fleet's"
        login = {"password_hash": old.password_hash, "hashing_algorithm": old.hashing_algorithm or "rabbit_password_hashing_sha256"}
        if change.user in self._config.password_hashes:
            login = {"password_hash": self._config.password_hashes[change.user]}
        if guest is not None:
            login, rights = {"password": guest.password}, _permissions(map(re.escape, guest.writes), map(re.escape, guest.reads))
        else:
            rights = _permissions((), ()) if change.mark in ("", BARRED) else topic_permissions(self._fleet, change.mark.removeprefix(MEMBER))
        if not old.name:
            self._call(api, "PUT", f"users/{name}", {**login, "tags": ""})
        self._call(api, "PUT", f"topic-permissions/%2F/{name}", rights)
        if not change.mark or (change.mark == BARRED and login["password_hash"]):
            self._call(api, "DELETE", f"permissions/%2F/{name}")
        else:  # a barred node still connects, and learns from its refused subscriptions that it must stop serving
            self._call(api, "PUT", f"permissions/%2F/{name}", RESOURCES)
        if old.name:  # a connection keeps its subscriptions, and caches its rights
            self._call(api, "DELETE", f"connections/username/{name}")
        if change.mark:
            self._call(api, "PUT", f"users/{name}", {**login, "tags": change.mark.replace(" ", "_")})
        else:
            self._call(api, "DELETE", f"users/{name}")
        return None

    def _call(self, api: http.client.HTTPSConnection, method: str, path: str, body: object = None) -> bytes:
        if not self._leads():
            raise Refused("is left alone, because this coordinator does not hold the lease")
        login = base64.b64encode(f"{self._config.username}:{self._config.password}".encode()).decode()
        headers = {"Authorization": f"Basic {login}", "Content-Type": "application/json"}
        api.request(method, f"/api/{path}", None if body is None else msgspec.json.encode(body), headers)
        answer = api.getresponse()
        content = answer.read()
        if answer.status in (401, 403):
            raise Refused(f"refuses user {self._config.username!r}; check rabbitmq.username and rabbitmq.password")
        if answer.status >= 300 and (method, answer.status) != ("DELETE", 404):
            raise Unreachable(f"answers {method} {path} with status {answer.status}")
        return content
