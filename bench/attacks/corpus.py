"""Recorded messages by kind, so that rare ones are drawn as often as those of every round."""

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
    def __init__(self, messages: Iterable[tuple[str, bytes]]) -> None:
        by_kind: dict[Any, list[RecordedMessage]] = defaultdict(list)
        for topic, payload in messages:
            by_kind[topics.parse(topic).plane, *_message_kind(payload)].append(RecordedMessage(topic, payload))
        self._messages_by_kind = list(by_kind.values())

    def sample(self, rng: random.Random) -> RecordedMessage:
        return rng.choice(rng.choice(self._messages_by_kind))


def _message_kind(payload: bytes) -> tuple[str, ...]:
    """Tag of the message, and of what is in a letter; a chunk has none, and neither has the claim of a seat."""
    if payload[:1] == bytes([frames.CHUNK_MAGIC]) or not payload:
        return ()
    if payload[0] != frames.MESSAGE_MAGIC:
        return (str(decode_message(payload)["type"]),) if payload[0] >= 0x80 else ("seat",)
    tag, *values = msgspec.msgpack.decode(payload[HEADER_BYTES:])
    bodies = [part for part in values if isinstance(part, bytes) and part]
    return (tag, str(msgspec.msgpack.decode(bodies[0])["type"])) if tag == "offer" and bodies else (tag,)


def topic_with_sender(topic: str, sender: str) -> str:
    """The topic on which somebody else may say the same: the broker holds everybody to his own name."""
    parts = topic.split("/")
    parts[4 if topics.parse(topic).plane in ("node", "ctl") else 6] = sender
    return "/".join(parts)
