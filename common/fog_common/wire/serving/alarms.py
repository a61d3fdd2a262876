"""The messages in which a node reports its machines and alarms, and is given their settings (ADR 99).

Only a node with `policy.alarms` sends any of them. They name quantities and classes, and carry no readings. Only a
`Handover` tells as much as a baseline.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec
from blake3 import blake3
from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.security.signatures import SealedEnvelope
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import MAX_MACHINES, MAX_SOURCES, SOURCE_KINDS, Problem, SourceKind
from fog_common.wire.serving.verdicts import MAX_SENT_VERDICTS, GivenVerdict, LearningPeriod, Time, VerdictReceipt
from fog_common.wire.text import printable
from fog_common.wire.types import (
    CertificateBytes,
    FleetItems,
    Items,
    ItemsBy,
    NonNegativeFloat,
    NonNegativeInt,
    ShortBytes,
    ShortStr,
)

WATCH_HOLD_S: Final = 2.0
"""The hold time of a watch that names none, and of the replay of a log."""
MIN_JOIN_S: Final = 300.0
MAX_SPAN_S: Final = 7 * 86_400.0
MAX_CAUSES: Final = 6
MAX_EPISODES: Final = 100
MAX_HANDOVER_BYTES: Final = 2_000_000
KEEP_HANDOVER_S: Final = 30 * 86_400.0
MAX_SCORE: Final = 1e9
REPORT_EVERY_S: Final = 15.0
METERED_REPORT_EVERY_S: Final = 900.0
"""While nothing but scores changes."""
SILENT_GRACE_S: Final = 10.0
"""How long a source may be silent or failed before that is an alarm."""
CONSENT_LINE: Final = "alarms: {evidence_days: 30}"

Score = Annotated[float, Meta(ge=0, le=MAX_SCORE)]
"""As a multiple of the threshold."""
ThresholdFactor = Annotated[float, Meta(ge=0.01, le=1e6)]
ChangeId = NonNegativeInt
"""Names a change that stands. It is the same after a restart, and on a node that takes the machine over."""
HoldTime = Annotated[float, Meta(ge=0, le=86_400)]
EpisodeKind = Literal["anomaly", "slow", "class", "unwatched"]
"""An `anomaly` is a sudden change, and `slow` is a slow one."""
ReportedState = Literal["alarm", "unwatched", "unsettled", "partial", "unlearned", "starting", "watched", "normal"]


class MachineId(Struct, frozen=True, array_like=True, order=True):
    """A machine of one node."""

    source: Id
    name: ShortStr = ""
    """The owner's name for it, which holds in the whole site."""
    series: ShortStr = ""
    """An id from its messages."""

    def full_name(self, node: str, site: str) -> str:
        parts = (site, self.name) if self.name else (node, self.source)
        return printable("/".join(filter(None, (*parts, self.series))))


class Episode(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An alarm as one node sees it, with its recurrences. A higher revision replaces a lower one."""

    key: Id
    revision: NonNegativeInt
    model: Id
    version: NonNegativeInt
    machine: MachineId
    kind: EpisodeKind
    started_at: Time
    recurred_at: Time
    """When the signal last began."""
    ended_at: Time | None = None
    count: NonNegativeInt = 1
    peak: Score | None = None
    peak_at: Time = 0.0
    causes: Annotated[tuple[ShortStr, ...], Meta(max_length=MAX_CAUSES)] = ()
    reason: Problem = ""
    """Why nothing watches, or the trend of a slow change."""
    change: ChangeId = 0
    """It is set once the machine is like its recent days, so that the episode only stands, and the next fault is another."""
    span_s: Annotated[float, Meta(ge=0, le=MAX_SPAN_S)] = 0.0
    """How far the model looks back, which is two cycles if the machine has any, plus the hold time."""


class MachineReport(Struct, frozen=True, array_like=True):
    machine: MachineId
    state: ReportedState
    score: Score | None = None
    answered_at: Time | None = None
    """For an unwatched machine, when the model last had an input from it."""
    reason: Problem = ""
    """For an unwatched machine, why the model gets no input from it."""


class Handover(Struct, frozen=True, array_like=True):
    """What a node needs that takes a machine over, such as its recent baseline. An empty one asks for it."""

    machine: MachineId
    body: Annotated[bytes, Meta(max_length=MAX_HANDOVER_BYTES)] | SealedEnvelope


class HandoverState(Struct, frozen=True, array_like=True):
    """The digests of the handover that a node has got, and of its own."""

    machine: MachineId
    held: ShortStr
    offered: ShortStr
    offered_bytes: NonNegativeInt


Handovers = Annotated[tuple[Handover, ...], Meta(max_length=MAX_SOURCES * MAX_MACHINES)]


class WatchReport(Struct, frozen=True, array_like=True):
    """The machines of one worker, as they are now."""

    job: Id
    incarnation: NonNegativeInt
    challenge: ShortStr
    """Settings must repeat it. The worker chooses another whenever it takes some, so none can be replayed."""
    settings_digest: ShortStr
    machines: Annotated[tuple[MachineReport, ...], Meta(max_length=MAX_SOURCES * MAX_MACHINES)]
    verdicts: Annotated[tuple[VerdictReceipt, ...], Meta(max_length=MAX_SENT_VERDICTS)] = ()
    """For those in its present settings."""
    learning_problem: Problem = ""
    """Why its machines learn nothing in their learning periods, and what to do."""
    handover_states: Annotated[tuple[HandoverState, ...], Meta(max_length=4 * MAX_SOURCES * MAX_MACHINES)] = ()
    handovers: Handovers = ()
    """Those that its last settings have asked for. They are sent once."""


class AlarmReport(Struct, frozen=True, tag="AlarmReport", omit_defaults=True):
    """An agent sends an episode again until a receipt confirms it. Its times are by the coordinator's wall clock."""

    node: Id
    number: NonNegativeInt
    workers: Items[WatchReport] = ()
    episodes: Annotated[tuple[Episode, ...], Meta(max_length=MAX_EPISODES)] = ()
    has_more: bool = False


class MachineSettings(Struct, frozen=True, omit_defaults=True):
    machine: MachineId
    threshold: ThresholdFactor = 1.0
    hold_s: HoldTime | None = None
    silenced_until: Time = 0.0
    closed: Items[Id] = ()
    """The episodes that no recurrence may join."""
    learning: LearningPeriod | None = None
    """Until a served version has seen all of it."""
    is_in_alarm: bool = False
    """Whether an anomaly goes on that only other nodes have reported."""
    released: Items[ChangeId] = ()
    """The changes whose alarms a person has ended without teaching them."""
    forgotten_at: Time | None = None
    """The node leaves the machine out until it sends again. Another time is another order."""


class WatchSettings(Struct, frozen=True, omit_defaults=True):
    machines: Annotated[tuple[MachineSettings, ...], Meta(max_length=2 * MAX_SOURCES * MAX_MACHINES)] = ()
    """Those that differ from the defaults."""
    thresholds: ItemsBy[NonNegativeInt, NonNegativeFloat] = {}
    """By version, for the models whose answers do not tell it."""
    verdicts: Annotated[tuple[GivenVerdict, ...], Meta(max_length=MAX_SENT_VERDICTS)] = ()
    """Those that the node has yet to confirm."""


class SignedSettings(Struct, frozen=True, tag="settings"):
    job: Id
    challenge: ShortStr
    content: Annotated[bytes, Meta(max_length=8_000_000)]
    """The encoded `WatchSettings`."""
    certificate: CertificateBytes = b""
    signature: ShortBytes = b""
    revoked: FleetItems[ShortStr] = ()
    """The operators whose verdicts do not count. The daemon sets this for its worker."""
    handovers: Handovers = ()
    """They are no part of the content, so that they travel once. Their envelopes have signatures of their own."""

    def bytes_to_sign(self, node: str) -> bytes:
        return b"foglearn alarm settings: " + msgspec.msgpack.encode((node, self.job, self.challenge, self.content))


class AlarmReceipt(Struct, frozen=True, tag="AlarmReceipt", omit_defaults=True):
    """Says that the report with this number is in the journal. With the number 0 it asks for a report."""

    number: NonNegativeInt
    clock: Time
    settings: Items[SignedSettings] = ()


def settings_digest(content: bytes) -> str:
    return blake3(content).hexdigest()[:16]


def join_s(span_s: float) -> float:
    """Return for how long after its end a recurrence joins an alarm."""
    return max(MIN_JOIN_S, span_s)


def have_same_cause(earlier: tuple[str, ...], later: tuple[str, ...]) -> bool:
    """Whether the strongest cause of a later alarm has had a part in an earlier one."""
    return not earlier or not later or later[0] in earlier


def merged_causes(known: tuple[str, ...], new: tuple[str, ...], is_peak: bool) -> tuple[str, ...]:
    """The causes at an alarm's peak come first."""
    return tuple(dict.fromkeys(new + known if is_peak else known + new))[:MAX_CAUSES]


def connecting_grace_s(kind: SourceKind, signature: Signature | None) -> float:
    """Return how long a source may take to give its first example before that is an alarm."""
    if SOURCE_KINDS[kind].gives == "photos":
        return 60.0
    if signature is not None and signature.windows and signature.windows.period:
        return min(86_400.0, 60.0 + 2 * signature.windows.length * signature.windows.period)
    return 3600.0
