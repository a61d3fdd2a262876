"""What the coordinator tells of alarms and machines. All times are Unix times."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

AlarmKind = Literal["anomaly", "slow", "class", "unwatched", "unreachable"]
BASELINE_KINDS: Final = ("anomaly", "slow")
"""A sudden change and a slow one. A baseline learns from their verdicts."""
MODEL_KINDS: Final = (*BASELINE_KINDS, "class")
Verdict = Literal["normal", "fault", "expected"]
MachineState = Literal[
    "alarm",
    "unwatched",
    "unknown",
    "withheld",
    "unsettled",
    "unlearned",
    "partial",
    "learning",
    "starting",
    "watched",
    "normal",
]
"""The worst comes first. docs/how-to/alarms.md explains them."""

VerdictEffect = Literal["pending", "learned", "test", "conflict", "untested", "none"]
DEFAULT_LEARNING_S: Final = 7 * 86_400.0
MAX_LISTED_ALARMS: Final = 1000
MAX_NOTE_CHARS: Final = 500
MAX_SILENCE_S: Final = 30 * 86_400


class Alarm(Struct, frozen=True, kw_only=True):
    """The record of an alarm."""

    number: int
    kind: AlarmKind
    machine: str
    """For drift and the kind `unreachable`, the name of the node."""
    text: str
    """What has happened, worded to follow `machine` and a colon."""
    node: str
    site: str
    model: str
    version: int
    started_at: float
    ended_at: float | None
    """It is null while the alarm goes on, and again when it recurs."""
    peak: float | None
    """The highest score, as a multiple of the threshold."""
    causes: tuple[str, ...]
    """The quantities or classes, the strongest first."""
    count: int
    """How often it has occurred."""
    open: bool
    """Whether it waits for a verdict. A slow one, or one that says that nothing watches, waits only while it lasts."""
    silenced: bool
    """Whether a silence has held back its message."""
    acknowledged_by: str
    closed_by: str
    closed_at: float | None
    verdict: Verdict | None
    fault: str
    """What the fault was, such as `clog`."""
    note: str
    episodes: tuple[str, ...]
    """The keys of its evidence on the node. This field is internal."""
    provisional: bool = False
    """Whether it began while its machine was learning."""
    effect: VerdictEffect | None = None
    """What its verdict, or taking that back, has done to the model. `conflict` and `untested` wait for a person."""
    effect_text: str = ""
    """The same in words, with the remedy. For a provisional alarm without a verdict, it says what happens without one."""
    conflicts: tuple[int, ...] = ()
    """The alarms whose verdicts conflict with this one's, or whose tests are missing."""
    evidence_problem: str = ""
    """Why its evidence is gone for good, if the coordinator knows that."""
    trend: str = ""
    """For the kind `slow`, what has changed and how fast."""
    stands: bool = False
    """Whether it goes on although the machine is like its recent days. Only such an alarm can be released."""
    released_by: str = ""
    is_drift: bool = False
    """Whether it is a serving node's drift. It then has no evidence."""


class AlarmList(Struct, frozen=True, kw_only=True):
    now: float
    alarms: tuple[Alarm, ...]
    """The newest first."""
    total: int
    """How many fit the request, without its limit."""


class Silence(Struct, frozen=True, kw_only=True):
    """A time in which the alarms of a machine, or of a site, send no messages."""

    machine: str = ""
    site: str = ""
    since: float
    until: float
    user: str
    note: str = ""


class Machine(Struct, frozen=True, kw_only=True):
    """A machine, as one model on one node watches it."""

    machine: str
    node: str
    site: str
    source: str
    model: str
    job: str
    camera: bool
    state: MachineState
    reason: str
    """What the state means here, with the remedy. It is empty for `normal` and `alarm`."""
    score: float | None
    """A recent score, as a multiple of the present threshold."""
    open_alarms: int
    threshold: float
    """As a multiple of the one that was learned."""
    hold_s: float | None
    """The machine's own hold time, or else the job's."""
    settings_pending: bool
    """Whether the node has yet to confirm a change."""
    silenced_until: float | None
    learning: str = ""
    """Such as `learning, day 2 of 7`, whatever its state. It is empty outside a learning period."""
    standby: tuple[str, ...] = ()
    """The other nodes that could take it over now."""
    answered_at: float | None = None
    """For an unwatched machine, when the model last had an input from it, if its node knows that."""
    tuned: bool = False
    """Whether a person has set its threshold or its hold time."""


class MachineList(Struct, frozen=True, kw_only=True):
    now: float
    machines: tuple[Machine, ...]
    """The worst state first, and then by name."""
    silences: tuple[Silence, ...]
    """Those that hold now."""


class ForgottenMachines(MachineList, frozen=True, kw_only=True):
    """Its `machines` are those that remain."""

    forgotten: tuple[str, ...]


class WatchStatus(Struct, frozen=True, kw_only=True):
    """What `fogctl watch` does with one source."""

    model: str
    source: str
    user: str
    state: Literal["recording", "training", "starting", "learning", "watching", "stopped"]
    """The first three lead to the first model. It is `learning` while any of its machines is."""
    line: str
    """What it does or waits for."""
    problems: tuple[str, ...] = ()
    """What a person must mend, each with the remedy."""
    notes: tuple[str, ...] = ()
    """Such as which quantities it watches, and which it leaves out."""
    version: int = 0
    """The one that is served."""


class WatchList(Struct, frozen=True):
    watches: tuple[WatchStatus, ...]


class Delivery(Struct, frozen=True, kw_only=True):
    address: str
    """Its place in the configuration and its service, such as `1 (ntfy)`."""
    state: Literal["pending", "sent", "failed"]
    problem: str = ""


class Deliveries(Struct, frozen=True):
    deliveries: tuple[Delivery, ...]
