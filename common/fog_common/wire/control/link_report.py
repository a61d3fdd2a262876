"""What a node's heartbeat reports of its network link to the broker, and of the transfers on it.

Operators use it to watch slow links, and metered ones, on which traffic is limited or paid for. `policy` is a section
of the agent's configuration. The design is in
docs/design/adr/0072-heartbeats-are-deltas-and-nodes-count-their-bytes.md.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.types import NonNegativeFloat, NonNegativeInt, ShortStr

LinkKind = Literal["normal", "metered"]

SLOW_HEARTBEAT_S: Final = 45.0
"""The heartbeat interval of a node on a metered link while it neither trains nor downloads. Even with jitter, it stays
below the 50 s after which an idle connection sends a ping.
"""
SLOW_TRANSFER_S: Final = 10.0
MAX_TRANSFERS: Final = 8
MAX_ABSENCE_LENGTH: Final = 300

LINK_SENT_COUNTER: Final = "link_sent_bytes"
LINK_RECEIVED_COUNTER: Final = "link_received_bytes"
"""This counter and the one above hold the IP bytes of a worker's connections, as the kernel counts them."""
DOWNLOADED_COUNTER: Final = "downloaded_bytes"
"""The counter for the downloaded bytes of a job's files. The agent adds it to the worker's counters."""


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

    @property
    def is_slow(self) -> bool:
        """Whether all of it takes more than `SLOW_TRANSFER_S` at its rate so far."""
        if self.left_s is None:
            return True
        rate = (self.size_bytes - self.done_bytes) / max(self.left_s, 0.25)  # `left_s` is rounded to whole seconds
        return self.size_bytes > SLOW_TRANSFER_S * rate


class LinkReport(Struct, frozen=True, kw_only=True):
    """Statistics of a node's link to its broker, over the connections of its agent and all its workers.

    A field is null if it is not measured or not configured.
    """

    metered: bool = False
    day_bytes: NonNegativeInt | None = None
    """IP bytes in both directions since the node's midnight."""
    month_bytes: NonNegativeInt | None = None
    """IP bytes in both directions since the first day of the node's month."""
    max_month_bytes: NonNegativeFloat | None = None
    """The monthly limit, from `policy.month.bytes`."""
    max_bytes_per_s: NonNegativeFloat | None = None
    """The rate limit, from `policy.max_kbit`."""
    up_bytes_per_s: NonNegativeFloat | None = None
    down_bytes_per_s: NonNegativeFloat | None = None
    """The rates of the link, as measured when a transfer last filled it."""
    rtt_s: NonNegativeFloat | None = None
    """The shortest recent round trip."""
    reconnections: NonNegativeInt = 0
    """The number of reconnections since the agent started."""
    recent_outage_s: NonNegativeFloat | None = None
    """The length of the last outage, if that ended within the last hour."""
    absence: Annotated[str, Meta(max_length=MAX_ABSENCE_LENGTH)] = ""
    """Why the node was last away, such as 'the machine rebooted'; '' if it never was."""
    transfers: Annotated[tuple[TransferState, ...], Meta(max_length=MAX_TRANSFERS)] = ()
    """The transfers with the most bytes left."""

    @property
    def month_used_up(self) -> bool:
        return self.max_month_bytes is not None and (self.month_bytes or 0) >= self.max_month_bytes
