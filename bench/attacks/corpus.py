"""Holds the recorded MQTT messages that the fuzzer mutates.

They are grouped by kind, so that rare kinds are drawn as often as those that occur in every round.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Iterable
from typing import Any, NamedTuple

import msgspec

from bench.attacks.forging import HEADER_BYTES, decode_message
from fog_common.transfer import frames
from fog_common.wire import topics


class RecordedMessage(NamedTuple):
    topic: str
    payload: bytes


class Corpus:
    """Recorded messages, grouped by their topic's plane (its route, such as up or broadcast) and by their type."""

    def __init__(self, messages: Iterable[tuple[str, bytes]]) -> None:
        by_kind: dict[Any, list[RecordedMessage]] = defaultdict(list)
        for topic, payload in messages:
            by_kind[topics.parse(topic).plane, *_message_kind(payload)].append(RecordedMessage(topic, payload))
        self._messages_by_kind = list(by_kind.values())

    def sample(self, rng: random.Random) -> RecordedMessage:
        return rng.choice(rng.choice(self._messages_by_kind))


def _message_kind(payload: bytes) -> tuple[str, ...]:
    """Return the type tags of a payload.

    A frame of the transfer protocol has a tag. If it is an offer, which announces a message, the type of that message
    follows. A chunk of tensor data has no tags, and a control message has its type. Anything that is not a msgpack
    container is a "seat", with which a process claims to be its user's only connection.
    """
    if payload[:1] == bytes([frames.CHUNK_MAGIC]) or not payload:
        return ()
    if payload[0] != frames.MESSAGE_MAGIC:
        return (str(decode_message(payload)["type"]),) if payload[0] >= 0x80 else ("seat",)
    tag, *values = msgspec.msgpack.decode(payload[HEADER_BYTES:])
    bodies = [part for part in values if isinstance(part, bytes) and part]
    return (tag, str(msgspec.msgpack.decode(bodies[0])["type"])) if tag == "offer" and bodies else (tag,)


def topic_with_sender(topic: str, sender: str) -> str:
    """Return the topic with another sender. The broker lets a client publish only under its own name."""
    parts = topic.split("/")
    sender_level = 4 if topics.parse(topic).plane in ("node", "ctl") else 6
    parts[sender_level] = sender
    return "/".join(parts)
