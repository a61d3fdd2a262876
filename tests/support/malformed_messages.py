"""Makes malformed control messages by mutating valid ones, for tests that the coordinator survives bad input."""

from __future__ import annotations

import copy
import random
from typing import Any, Final

import msgspec

from fog_common.bus.base import Received
from fog_common.errors import WireError
from fog_common.wire import topics
from fog_coordinator.messaging.exchange import Exchange
from support.stand_ins import CoordinatorWorld

ODD_VALUES: Final = (
    *(0, -1, 1, 2**31, 2**53 - 1, 2**53, 2**53 + 1, 2**63 - 1, 2**64 - 1),
    *(0.0, -1.0, 1e-300, 1e300, 1.7e308, float("inf"), float("-inf"), float("nan")),
    *(
        "",
        "server",
        "trainer-0",
        "trainer-1",
        "../../etc",
        "a/b+#",
        "\x01\x1b[2J",
        "x" * 200,
        "ready",
        "exited",
        "refused",
        "digits",
    ),
    *(None, True, False, b"", b"\xff" * 50, [], {}, [[]] * 3, {"digits": {}}),
)


def value_paths(value: Any, path: tuple[Any, ...] = ()) -> list[tuple[Any, ...]]:
    """Return the path of keys and indices to every item of nested dicts and lists, except the outermost value."""
    if isinstance(value, dict):
        items = value.items()
    elif isinstance(value, list):
        items = enumerate(value)
    else:
        return []
    return [found for key, item in items for found in ((*path, key), *value_paths(item, (*path, key)))]


def mutate(message: msgspec.Struct, rng: random.Random, times: int = 1) -> dict[str, Any]:
    """Return the message as a dict in which `times` random items are replaced by odd values, removed or repeated.

    The fields that identify the message's type and its sender stay intact.
    """
    value: dict[str, Any] = msgspec.msgpack.decode(msgspec.msgpack.encode(message))
    for _ in range(times):
        choices = [path for path in value_paths(value) if path not in {("type",), ("node",), ("nonce",)}]
        if not choices:
            break
        *parent_path, last = rng.choice(choices)
        part: Any = value
        for key in parent_path:
            part = part[key]
        match rng.randrange(6):
            case 0 if isinstance(part, dict):
                del part[last]
            case 1 if isinstance(part, list):
                part.append(copy.deepcopy(part[last]))
            case _:
                part[last] = copy.deepcopy(rng.choice(ODD_VALUES))
    return value


class MalformedSender:
    """Passes arbitrary messages from the node `name` to a simulated coordinator, through its real decoding code."""

    def __init__(self, world: CoordinatorWorld, name: str) -> None:
        assert world.core is not None
        self.world = world
        self.name = name
        self.exchange = Exchange("main", world.core, 1, lambda topic, payload: None)

    def send(self, message: dict[str, Any] | msgspec.Struct) -> str:
        """Send a message, and return the reason why it was refused, or an empty string if it was not."""
        payload = msgspec.msgpack.encode(message)
        try:
            self.exchange.on_bus(self.world.now, Received(topics.to_coordinator("main", self.name), payload))
        except WireError as error:
            return error.reason
        finally:
            self.world.perform_effects()
        return ""
