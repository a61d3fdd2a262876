"""Pairs and groups of endpoints on a net in memory."""

from __future__ import annotations

import random
from collections.abc import Hashable

from fog_common.transfer import frames
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import PublishFrame, TransferLimits
from support.letternet import Net, Site

SMALL = TransferLimits(chunk_bytes=4096, inline_bytes=1000, window_chunks=8)


def noise(size: int, seed: int = 0) -> bytes:
    return random.Random(seed).randbytes(size)


def pair(net: Net, limits: TransferLimits | None = None) -> tuple[Site, Site]:
    return net.site("ada", limits=limits), net.site("bob", limits=limits)


def group(net: Net, size: int, limits: TransferLimits | None = None) -> tuple[Site, list[Site]]:
    return net.site("ada", limits=limits), [net.site(f"n{i}", roles=["trainer"], limits=limits) for i in range(size)]


def chunk_of(frame: PublishFrame) -> int | None:
    """Index of the chunk in a frame, None for a message."""
    return frames.decode_chunk(frame.payload).place if frame.payload[0] == frames.CHUNK_MAGIC else None


def only(site: Site) -> bytes:
    """The one blob of the one letter that came."""
    (letter,) = site.arrived
    (blob,) = letter.content.blobs
    return bytes(site.blobs[blob.digest])


def outstanding(endpoint: Endpoint) -> list[tuple[Hashable, str, int]]:
    """(key, node, bytes that the node lacks) of each message that is not acknowledged, oldest first per node."""
    lines = endpoint._sender.outbox.lines.values()
    return [(sending.key, line.peer, sum(flow.bytes_left for flow in sending.flows)) for line in lines for sending in line.letters.values()]


def in_flight(endpoint: Endpoint, node: str) -> int:
    """Number of frames to that node that it has not acknowledged."""
    line = endpoint._sender.outbox.lines.get(node)
    return 0 if line is None else line.in_flight
