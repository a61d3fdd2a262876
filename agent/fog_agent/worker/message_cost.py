"""The fixed cost of a message on this node, measured at preflight: two hosts in this process send a small blob back and forth.

A message takes the whole way of a job's messages: machine, hash, frames, the MQTT client, the broker, the acknowledgement, and the thread of the
op that it starts. Only this process's processor time counts; the agent measures the link's round trip (fog_agent.daemon.link_probes).
"""

from __future__ import annotations

import queue
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import islice, pairwise
from statistics import median
from typing import Final

from msgspec import Struct

from fog_common.bus.base import Bus, BusEvent, Connected, OnEvent, Received
from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.runtime.checkpoints.record import Program
from fog_common.runtime.effects import Compute
from fog_common.runtime.host.host import Host
from fog_common.runtime.machine import Command, Delivered, Event, Machine, Peer, Ran, Ref, Run, Send, Started
from fog_common.runtime.refs import BlobTable, Refs
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, PublishFrame
from fog_common.wire import topics
from fog_common.wire.control.messages import DesiredJob, Placement

MESSAGES: Final = 12
BLOB_BYTES: Final = 64
BUDGET_S: Final = 1.0
"""Longest wait for the connection and all messages; a slow link carries fewer."""
_NAME: Final = "rally"
"""Of the fleet, the site, the job, the role and the op."""
_OTHER: Final = {"ping": "pong", "pong": "ping"}
_Inbox = queue.SimpleQueue[BusEvent | Compute]


class _Ball(Struct, frozen=True, tag="Ball"):
    blob: Ref


class _Player(Machine):
    other: str

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started() if self.other == "pong":
                return [Run(_NAME, {}, ())]
            case Delivered(message=_Ball(blob)):
                return [Run(_NAME, {"blob": blob}, ())]
            case Ran(refs=refs):
                return [Send(self.other, _Ball(refs["blob"]))]
        return []


class _Bytes:
    def encode(self, value: bytes) -> bytes:
        return value

    def decode(self, content: bytes | bytearray | memoryview) -> bytes:
        return bytes(content)


def message_seconds(
    connect: Callable[[OnEvent], Bus], topic: str, clock: Callable[[], float] = time.process_time, budget_s: float = BUDGET_S
) -> float | None:
    """Processor seconds of one message in its sender and its receiver together, the median of up to MESSAGES; None if none arrived in time.

    topic: on which this node reaches itself; the name of a host is appended to its last level.
    """
    inbox: _Inbox = queue.SimpleQueue()
    with closing(connect(inbox.put)) as bus, ThreadPoolExecutor(1, "rally") as ops:
        bus.subscribe(*(topic + name for name in _OTHER))
        bus.start()
        times = [clock() for _ in islice(_play(bus, topic, inbox, ops, time.monotonic() + budget_s), MESSAGES + 1)]
    return median(after - before for before, after in pairwise(times)) if len(times) > 1 else None


def _play(bus: Bus, topic: str, inbox: _Inbox, ops: ThreadPoolExecutor, until: float) -> Iterator[None]:
    """Yield at the end of each op, until the time is up or the connection fails."""
    hosts, count = {name: _host(name) for name in _OTHER}, 0
    while (left_s := until - time.monotonic()) > 0:
        try:
            event = inbox.get(timeout=left_s)
        except queue.Empty:
            return
        if isinstance(event, Compute):
            yield
            count += 1
            hosts[event.task].on_ran(0.0, event, {"blob": count.to_bytes(BLOB_BYTES)}, {})
        elif isinstance(event, Received):
            if (name := event.topic.removeprefix(topic)) in hosts:  # some brokers deliver more than the filters match
                hosts[name].on_frame(0.0, topics.Route("d2d", _NAME, name, _OTHER[name], hosts[name].me.kind), event.payload)
        elif not isinstance(event, Connected) or event.refused:
            return
        for name, host in hosts.items():
            for effect in host.take():
                if isinstance(effect, PublishFrame):
                    bus.publish(topic + _OTHER[name], effect.payload)
                elif isinstance(effect, Compute):
                    ops.submit(inbox.put, effect)


def _host(node: str) -> Host:
    me, blobs = Address(node, _NAME, "edge", f"{topics.BULK}~{_NAME}"), BlobTable()
    host = Host(
        me,
        job=_NAME,
        incarnation=1,
        program=Program({_NAME: _Player}, (_Ball,)),
        build=lambda peer: _Player(other=_OTHER[peer.task]),
        refs=Refs(_Bytes(), blobs, node),
        endpoint=Endpoint(me, _NAME, _NAME, 1, blobs),
        shelf=CheckpointIndex(),
    )
    peers = tuple(Peer(name, _NAME, -1, name, _NAME, "edge", incarnation=1, since=1) for name in _OTHER)
    host.on_placement(0.0, DesiredJob(_NAME, {}, Placement(_NAME, 1, "ping", peers)))
    return host
