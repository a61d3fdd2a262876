"""Sets up and inspects transfer endpoints on a simulated network, for tests of reliable message delivery.

A host is a simulated node with one endpoint. A message may carry blobs (byte strings such as model weights), which are
cut into chunks. A frame is one payload on the network.
"""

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
    """Return the sender `ada`, and `size` hosts that receive the broadcasts to trainers."""
    return net.add_host("ada", limits=limits), [
        net.add_host(f"n{i}", roles=["trainer"], limits=limits) for i in range(size)
    ]


def chunk_index(frame: PublishFrame) -> int | None:
    """Return the index of the chunk in a frame, or None if the frame holds no chunk."""
    return frames.decode_chunk(frame.payload).chunk_index if frame.payload[0] == frames.CHUNK_MAGIC else None


def only_blob(host: EndpointHost) -> bytes:
    """Return the blob that the host has received. Exactly one message with one blob must have arrived."""
    (message,) = host.arrived
    (blob,) = message.content.blobs
    return bytes(host.blobs[blob.digest])


def unacked_messages(endpoint: Endpoint) -> list[tuple[Hashable, str, int]]:
    """Return (key, receiver, bytes that it still lacks) for each unacknowledged message, oldest first per receiver."""
    queues = endpoint._sender.outbox.connections.values()
    return [
        (outgoing.key, queue.peer, sum(flow.bytes_left for flow in outgoing.flows))
        for queue in queues
        for outgoing in queue.messages.values()
    ]


def frames_in_flight(endpoint: Endpoint, node: str) -> int:
    """Return the number of frames to `node` that it has not acknowledged."""
    queue = endpoint._sender.outbox.connections.get(node)
    return 0 if queue is None else queue.in_flight
