"""Test oracles for simulated jobs behind slow or flapping links.

They say when a job must have ended, and which bytes crossed a link twice. Neither knows the protocol that transfers
models in chunks. One works from the link's schedule of outages, and the other looks at the bytes themselves.
"""

from __future__ import annotations

from typing import Final

from fog_common.wire import topics
from fog_sim.network import Packet
from fog_testkit.bad_link import BadLink, LinkSchedule

MAX_SLOWDOWN: Final = 1.5
"""A transfer may take this many times as long as its bytes need at the link's rate."""
STEP_OVERHEAD_S: Final = 15.0
"""The uptime allowed for the control messages and checkpoints of one step of a job, such as sending a model."""
REJOIN_S: Final = 4.0
"""The time after reconnecting in which no progress is expected, while the node retries and learns where tasks run."""
BREAK_COST_S: Final = 1.0
MIN_BREAK_COST_BYTES: Final = 8 * 1024
"""A broken connection may cost what the link carries in BREAK_COST_S, or this much if that is more."""
ALLOWED_REPEAT_SHARE: Final = 0.005
"""The share of all bytes that may always repeat. When the chunk size changes, the first new chunk overlaps the last old
one.
"""
RUN_SEPARATOR: Final = b"\x7b"
"""An arbitrary byte at which messages are cut into runs, as in content-defined chunking."""
MIN_RUN_BYTES: Final = 48
"""Shorter runs of bytes may be equal by chance."""
MIN_REPEAT_BYTES: Final = 4096
"""Half of the smallest chunk. Smaller repeats, such as a model's header or a transfer's announcement, are ignored."""


def transfer_deadline(schedule: LinkSchedule, start: float, up_bytes: float, down_bytes: float) -> float:
    """Return when a job's step, such as sending a model, must have moved these bytes if it begins at `start`.

    The two directions are counted one after the other, at the rates in `schedule.link`. Outages add to the time. Times
    are seconds since the schedule began.
    """
    needed_s = STEP_OVERHEAD_S + MAX_SLOWDOWN * (
        up_bytes / schedule.link.up_bytes_s + down_bytes / schedule.link.down_bytes_s
    )
    now = start
    for outage_start, outage_end in schedule.outages():
        if now + needed_s <= outage_start:
            break
        needed_s -= max(0.0, outage_start - now)
        now = max(now, outage_end + schedule.handshake_s + REJOIN_S)
    return now + needed_s


class RepeatCounter:
    """Counts the bytes that one direction of a link has delivered more than once to the same address.

    Messages are split into runs at each RUN_SEPARATOR, so the same content gives the same runs however it is chunked or
    named. Runs at the ends of a chunk are missed, which makes the count a few per cent too low. Encrypted frames never
    look alike.
    """

    def __init__(self, by_receiver: bool) -> None:
        """With `by_receiver`, the same bytes may go once to each node or group, as they do on an uplink."""
        self.total_bytes = self.repeated_bytes = 0
        self._by_receiver = by_receiver
        self._seen: dict[str, set[int]] = {}

    def record(self, packet: Packet) -> None:
        payload = packet.event.payload
        if len(payload) < MIN_REPEAT_BYTES:
            return
        route = topics.parse(packet.event.topic)
        if not route.kind.startswith(topics.BULK):  # only bulk topics carry the chunks of models
            return
        seen = self._seen.setdefault(route.target if self._by_receiver else "", set())
        runs = [run for run in payload.split(RUN_SEPARATOR) if len(run) >= MIN_RUN_BYTES]
        self.total_bytes += len(payload)
        repeated = sum(len(run) for run in runs if hash(run) in seen)
        if repeated >= MIN_REPEAT_BYTES:
            self.repeated_bytes += repeated
        seen.update(map(hash, runs))


class RepeatOracle:
    """Watches both directions of a node's link. A message that an outage has cut short may be sent again."""

    def __init__(self, node: str, link: BadLink) -> None:
        self._node = node
        self._link = link
        self.up = RepeatCounter(by_receiver=True)
        self.down = RepeatCounter(by_receiver=False)
        link.up.on_delivered = self.up.record
        link.down.on_delivered = self.down.record

    def violations(self) -> list[str]:
        violations = []
        rates = self._link.schedule.link
        breaks = self._link.break_count
        for direction, counter, bytes_per_s in (
            ("sent", self.up, rates.up_bytes_s),
            ("received", self.down, rates.down_bytes_s),
        ):
            bytes_per_break = max(MIN_BREAK_COST_BYTES, BREAK_COST_S * bytes_per_s)
            allowed = round(breaks * bytes_per_break + ALLOWED_REPEAT_SHARE * counter.total_bytes)
            if counter.repeated_bytes > allowed:
                violations.append(
                    f"bytes twice: {self._node} {direction} {counter.total_bytes} B, "
                    f"of which {counter.repeated_bytes} B had crossed its link before; "
                    f"{allowed} B are allowed after {breaks} broken connections"
                )
        return violations
