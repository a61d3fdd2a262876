"""What a node reports of its link to the broker, and of the transfers on it (ADR 72)."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.types import NonNegativeFloat, NonNegativeInt, ShortStr

LinkKind = Literal["normal", "metered"]

SLOW_HEARTBEAT_S: Final = 45.0
"""Time between the heartbeats of a metered node that neither trains nor downloads. With its jitter it stays below the 50 s after which a
connection pings."""
MAX_TRANSFERS: Final = 8
MAX_ABSENCE_LENGTH: Final = 300

LINK_SENT_COUNTER: Final = "link_sent_bytes"
LINK_RECEIVED_COUNTER: Final = "link_received_bytes"
"""Counters of a worker: the IP bytes of its connections, by the kernel's count."""
DOWNLOADED_COUNTER: Final = "downloaded_bytes"
"""Counter that the agent adds to those of a worker: the bytes that have arrived for the job's files."""


class TransferState(Struct, frozen=True):
    """A transfer that has lasted for some seconds."""

    job: Id
    peer: ShortStr
    """The node at the other end, or `coordinator`."""
    sending: bool
    done_bytes: NonNegativeInt
    size_bytes: NonNegativeInt
    left_s: NonNegativeFloat | None = None
    """The time left at its mean rate so far, outages included; null before any progress."""


class LinkReport(Struct, frozen=True, kw_only=True):
    """A node's link to its broker, over the connections of its agent and all its workers. Null: not measured, or not set."""

    metered: bool = False
    day_bytes: NonNegativeInt | None = None
    """IP bytes in both directions since the node's midnight."""
    month_bytes: NonNegativeInt | None = None
    """The same since the first day of its month."""
    max_month_bytes: NonNegativeFloat | None = None
    """From `policy.month.bytes`."""
    max_bytes_per_s: NonNegativeFloat | None = None
    """From `policy.max_kbit`."""
    up_bytes_per_s: NonNegativeFloat | None = None
    down_bytes_per_s: NonNegativeFloat | None = None
    """The rates of the link, as measured when a transfer last filled it."""
    rtt_s: NonNegativeFloat | None = None
    """The shortest recent round trip."""
    reconnections: NonNegativeInt = 0
    """Since the agent started."""
    recent_outage_s: NonNegativeFloat | None = None
    """The length of the last outage, if that ended within the last hour."""
    absence: Annotated[str, Meta(max_length=MAX_ABSENCE_LENGTH)] = ""
    """Why the node was last away, such as 'the machine rebooted'; '' if it never was."""
    transfers: Annotated[tuple[TransferState, ...], Meta(max_length=MAX_TRANSFERS)] = ()
    """Those with the most bytes left."""

    @property
    def month_used_up(self) -> bool:
        return self.max_month_bytes is not None and (self.month_bytes or 0) >= self.max_month_bytes
