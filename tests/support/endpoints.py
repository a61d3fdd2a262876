"""Pairs and groups of endpoints on a net in memory."""

from __future__ import annotations

import random
from collections.abc import Hashable

from fog_common.transfer import frames
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import PublishFrame, TransferLimits
from support.faulty_network import EndpointHost, FaultyNetwork

SMALL_LIMITS = TransferLimits(chunk_bytes=4096, inline_bytes=1000, window_chunks=8)


def random_bytes(size: int, seed: int = 0) -> bytes:
    return random.Random(seed).randbytes(size)


def host_pair(net: FaultyNetwork, limits: TransferLimits | None = None) -> tuple[EndpointHost, EndpointHost]:
    return net.add_host("ada", limits=limits), net.add_host("bob", limits=limits)


def host_group(
    net: FaultyNetwork, size: int, limits: TransferLimits | None = None
) -> tuple[EndpointHost, list[EndpointHost]]:
    return net.add_host("ada", limits=limits), [
        net.add_host(f"n{i}", roles=["trainer"], limits=limits) for i in range(size)
    ]


def chunk_index(frame: PublishFrame) -> int | None:
    """Index of the chunk in a frame, None for a message."""
    return frames.decode_chunk(frame.payload).chunk_index if frame.payload[0] == frames.CHUNK_MAGIC else None


def only_blob(host: EndpointHost) -> bytes:
    """The one blob of the one letter that came."""
    (message,) = host.arrived
    (blob,) = message.content.blobs
    return bytes(host.blobs[blob.digest])


def unacked_messages(endpoint: Endpoint) -> list[tuple[Hashable, str, int]]:
    """(key, node, bytes that the node lacks) of each message that is not acknowledged, oldest first per node."""
    queues = endpoint._sender.outbox.connections.values()
    return [
        (outgoing.key, queue.peer, sum(flow.bytes_left for flow in outgoing.flows))
        for queue in queues
        for outgoing in queue.messages.values()
    ]


def frames_in_flight(endpoint: Endpoint, node: str) -> int:
    """Number of frames to that node that it has not acknowledged."""
    queue = endpoint._sender.outbox.connections.get(node)
    return 0 if queue is None else queue.in_flight
