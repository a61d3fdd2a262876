"""How a verdict reaches its node, and what a version of `baseline` says has come of it (ADR 100)."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.serving.sources import Problem
from fog_common.wire.types import CertificateBytes, NonNegativeInt, ShortBytes, ShortStr

MAX_SENT_VERDICTS: Final = 20
"""In one worker's settings. The others follow when these are confirmed."""
MAX_KEPT_VERDICTS: Final = 200
"""Of one machine, on its node and in a version."""
MAX_REVIEWED: Final = 3
AFTER_RESTORE: Final = "after-restore"
"""The data set that refits name if their first version was trained after a restore, and so later than the periods."""

Time = Annotated[float, Meta(ge=0, le=1e11)]
VerdictKeys = Annotated[tuple[ShortStr, ...], Meta(max_length=MAX_KEPT_VERDICTS)]
Effect = Literal["learned", "test", "ignored", "conflict", "untested", "expired", "waived", "no_evidence", "too_few"]


class GivenVerdict(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An operator signs it, so the coordinator can keep it for a node that is away, and still cannot forge it."""

    alarm: NonNegativeInt
    model: Id
    episodes: Annotated[tuple[Id, ...], Meta(min_length=1, max_length=64)]
    verdict: Literal["normal", "fault", "expected"] | None
    """None takes an earlier one back."""
    since: Time
    at: Time
    """It covers the episodes from `since` to here, by the coordinator's clock. A later one replaces an earlier one."""
    user: ShortStr
    force: bool = False
    """Whether to go on without the machine's tests that are gone or out of reach."""
    certificate: CertificateBytes = b""
    signature: ShortBytes = b""

    @property
    def key(self) -> str:
        """A number alone may be given twice, after a backup was restored."""
        return f"{self.alarm}:{self.episodes[0]}"

    def bytes_to_sign(self, node: str) -> bytes:
        subject = (node, self.alarm, self.model, self.episodes, float(self.since), float(self.at))
        return b"foglearn verdict: " + msgspec.msgpack.encode((*subject, self.verdict, self.user, self.force))


def alarm_of(key: str) -> int:
    """Return the number in a verdict's key, or 0."""
    number, colon, _ = key.partition(":")
    return int(number) if colon and number.isdecimal() and len(number) < 18 else 0


class VerdictReceipt(Struct, frozen=True, array_like=True):
    key: ShortStr
    at: Time
    problem: Problem = ""
    """Why the verdict changes nothing, and what to do. Without one, it is on the node's disk for the next refit."""


class LearningPeriod(Struct, frozen=True, array_like=True):
    """A machine's learning begins anew when the key changes."""

    key: Id
    since: Time
    until: Time
    is_first: bool = False
    """Whether the recording that the first version was trained on belongs to it."""


class Outcome(Struct, frozen=True, array_like=True):
    """What a refit has made of a verdict.

    A normal alarm is `learned`, or would hide the faults in `others` (`conflict`), or waits because those cannot be
    tested (`untested`). A fault is a `test`, until its evidence is gone or out of reach (`expired`), and a person has `waived` it.
    `ignored` is for an expected alarm, and for a verdict that was taken back.
    """

    key: ShortStr
    at: Time
    effect: Effect
    others: VerdictKeys = ()


class Teaching(Struct, frozen=True, omit_defaults=True):
    """What refits have done to one machine's baseline."""

    outcomes: Annotated[tuple[Outcome, ...], Meta(max_length=MAX_KEPT_VERDICTS)] = ()
    period: ShortStr = ""
    """The key of the learning period that it was last refitted in."""
    is_complete: bool = False
    """Whether that refit has seen the whole period."""
    held_by: VerdictKeys = ()
    """The faults for whose sake it has kept an earlier baseline, because the period's would miss or cannot test them."""
    review: Annotated[tuple[Id, ...], Meta(max_length=MAX_REVIEWED)] = ()
    """The most unusual episodes of a complete period."""
    since: Time = 0.0
    """When that period began."""
    count: NonNegativeInt = 0
    """How many of its rows or photos the node had seen."""
    disk_id: ShortStr = ""
    """The disk that held those."""
    lasting: ShortStr = ""
    """The latest episode of a change that the period has not learned unasked. It stays while that has a verdict."""

    @property
    def finished_period(self) -> str:
        return self.period if self.is_complete else ""

    @property
    def taught_at(self) -> float:
        return max((each.at for each in self.outcomes if each.effect == "learned"), default=0.0)
