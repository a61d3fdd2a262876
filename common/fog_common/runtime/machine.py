"""A task is a pure state machine: events come in, commands go out.

    class Server(Machine):                      # the fields are the whole state
        def step(self, event: Event, now: float) -> list[Command]: ...

A machine sees refs and numbers, never tensors (but see RunOpOnMessage), sockets, clocks, threads or logs. `now` is seconds of job time, which is
stored in `SaveCheckpoint` and continues from there. Randomness is a function of (seed, slot, step). The same machines run live
and simulated. Contract of the host (fog_common.runtime.host.host):

- events of one task come one at a time; commands are performed in the order they are returned;
- the ops of one task run in the order of their `RunOp` commands, each ends as `OpCompleted` or `OpFailed` with its tag;
- `SaveCheckpoint(label)` is a barrier: the state after this step *and every command behind the Save in the same list* become
  durable; messages sent after it leave only then. After a crash the task continues there: `Restored(label)` is delivered
  after the commands behind the Save were performed again. Nothing else is replayed;
- a sent message reaches a live receiver at least once, in any order; receivers deduplicate by (task, round or step);
- `Send(keep=label)` stays in the sender's spool, over crashes, and is sent again to every new placement of its receiver,
  until the *root* task's Save(label) or a later one is announced; of a type that fades (`ExpiringMessage`), only the newest stay there;
- `Send(defer_s=seconds)` says whose word counts, and leaves it to other tasks to carry the bytes; the sender pushes them itself after that time;
- `RollBack(label)` takes the task back to an older Save: see the command. No other task follows by itself;
- refs live while they are reachable from the state, the Saves that stay (checkpoints.index.kept), kept and unacknowledged sends, waiting Runs.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct, field

from fog_common.compat.backports import Self
from fog_common.compat.deprecation import keep_old_members, keep_old_names
from fog_common.runtime.serving_events import Deployed, RequestReceived, Respond, ServedVersions, ShuttingDown
from fog_common.telemetry.metrics import RefusalReason
from fog_common.wire.control.peers import Peer as Peer  # noqa: PLC0414 - machines import all from here
from fog_common.wire.control.slots import Slots
from fog_common.wire.control.task_progress import RoundRecord as RoundRecord  # noqa: PLC0414
from fog_common.wire.control.task_progress import Waiting as Waiting  # noqa: PLC0414
from fog_common.wire.facts import NodeLink
from fog_common.wire.serving.deployment import ServingState
from fog_common.wire.types import (
    MAX_ITEMS,
    AnyFloat,
    CheckpointLabel,
    Digest,
    Finite,
    Integer,
    NonNegativeFloat,
    NonNegativeInt,
    ShortStr,
    Text,
)

MAX_SPOOLED_PER_TYPE: Final = 4
"""Messages with `keep` that a spool holds of a type that fades."""

# -- refs ----------------------------------------------------------------------------------


class Blob(Struct, frozen=True, tag="blob", array_like=True, gc=False):
    """Immutable bytes. digest: BLAKE3 in 64 hex digits, or `~...` for bytes that are sent once and only crc-checked."""

    digest: Digest
    size: NonNegativeInt
    """Bytes."""


class Handle(Struct, frozen=True, tag="handle", array_like=True, gc=False):
    """A value in this process only. An op that consumes it may update it in place; a Save or Send turns it into a Blob."""

    name: ShortStr

    @property
    def transient(self) -> bool:
        """Whether the name begins with `~`. The value is then any object but a dict, and is never encoded or sent. A Save keeps only the name: after
        a crash, a move or a Rewind an op gets None for it. Until then it lives, whether the state names it or not (ADR 50)."""
        return self.name.startswith("~")


Ref = Blob | Handle


# -- messages with rows --------------------------------------------------------------------


class RowMessage(Struct, frozen=True):
    """Base of messages that carry rows of a node's data. Hosts pass them on only with consent (fog_common.wire.data.consent)."""


class ForwardedRowMessage(RowMessage, frozen=True):
    """Base of those that carry rows of others than the sender, to a task with data. Each owner must consent to the receiver as well."""

    owners: Slots


Tag = tuple[Text | Integer, ...]
Metrics = Annotated[dict[ShortStr, AnyFloat], Meta(max_length=MAX_ITEMS)]
OpParams = Annotated[dict[ShortStr, AnyFloat | Integer | Text], Meta(max_length=MAX_ITEMS)]

# -- events --------------------------------------------------------------------------------


class Started(Struct, frozen=True, tag="Started"):
    """The first event of a new task. roster: the live tasks of its node's table: this one, the root, those that it talks to, perhaps others."""

    roster: tuple[Peer, ...] = ()


class Delivered(Struct, frozen=True, tag="Delivered"):
    """A message whose blobs are all local."""

    sender: str
    """A task, or an ingress peer (Placement.ingress)."""
    message: Any


class OpCompleted(Struct, frozen=True, tag="Ran"):
    """An op ended: the `tag` of its Run, its outputs by name, its measured numbers."""

    tag: Tag
    refs: dict[str, Ref] = {}
    numbers: Metrics = {}
    seconds: NonNegativeFloat = 0.0
    """For which the op kept this node busy."""
    result: Any = None
    """Of a RunOpOnMessage."""


class OpFailed(Struct, frozen=True, tag="Failed"):
    """An op failed. tag: that of its Run; why: the reason, for a person."""

    tag: Tag
    why: str


class TimerFired(Struct, frozen=True, tag="Woke"):
    """The time of the last `SetTimer` has come."""


class Joined(Struct, frozen=True, tag="Joined"):
    """A task went live, or is live again as a new instance (on another node or worker). view: that of the new table."""

    peer: Peer
    view: int = 0


class Left(Struct, frozen=True, tag="Left"):
    """A task instance is gone. in_order: a new instance is live already and its `Joined` follows. view: that of the new table."""

    peer: Peer
    in_order: bool = False
    view: int = 0


class Restored(Struct, frozen=True, tag="Rewound"):
    """The state is that of `SaveCheckpoint(label)`, after a crash, a move or a Rewind. roster: as in Started."""

    label: int
    roster: tuple[Peer, ...] = ()
    why: str = ""
    """That of the Rewind, which the state does not know; '' after a crash or a move."""


class TreeChanged(Struct, frozen=True, tag="Regrouped"):
    """Only in a job whose tree may change: the tasks have these parents from now on. It also follows each Started and Rewound.

    tree: rises with each change. tasks: all that the table names, live or not.
    """

    tree: int
    tasks: tuple[Peer, ...] = ()


class Nearby(Struct, frozen=True, tag="Nearby"):
    """Only on nodes that move, in a method with `contacts`: the tasks that this node reaches directly now."""

    seconds: dict[str, float]
    """Task -> how long the contact is expected to last."""
    at: float = 0.0
    """Job time."""
    link: NodeLink = NodeLink()
    """The node's interface to them."""


Event = (
    Started
    | Delivered
    | OpCompleted
    | OpFailed
    | TimerFired
    | Joined
    | Left
    | Restored
    | TreeChanged
    | Nearby
    | Deployed
    | RequestReceived
    | ShuttingDown
)

# -- commands ------------------------------------------------------------------------------


class Send(Struct, frozen=True, tag="Send"):
    """A message to one task, or to an ingress peer that the table names. keep: see the module text. latest: a newer message of its type to
    that task makes it obsolete."""

    to: ShortStr
    message: Any
    keep: CheckpointLabel | None = None
    latest: bool = False
    once: bool = False
    """Send the message's refs as one-time bytes: crc only, no hash, never stored (activations, gradients)."""
    defer_s: NonNegativeFloat = 0.0
    """Seconds for which the refs' bytes stay here, because another task brings them. The message arrives as soon as the receiver has them, from
    wherever; their digests are in this message, so no other task can change them."""
    newest: NonNegativeInt = 0
    """Not 0: of the unacknowledged messages of its type to that task only so many stay, so that a silent receiver costs bounded memory."""


class FrequentMessage(Struct, frozen=True, gc=False):
    """Base of messages that come with each request. Their acknowledgement waits a little, so that several share one (ADR 33)."""


class InlineTensorMessage(Struct, frozen=True, gc=False):
    """Base of messages whose fields of bytes hold tensors, which count as those of refs do."""


class CatchUpMessage(Struct, frozen=True):
    """Base of messages that may bring a full model to a task that has joined or fallen behind. Such bytes are counted apart."""

    @property
    def is_catch_up(self) -> bool:
        return True


class ExpiringMessage(Struct, frozen=True):
    """Base of messages of which a spool need not keep all as they are."""

    def expired_form(self, newer_count: int, keep: int) -> Self | None:
        """What stays of a message in a spool that has so many newer ones of its type. keep: that of its Send.

        None: nothing, because a root that has lost its newest Saves asks for these rounds again.
        """
        return self if newer_count < MAX_SPOOLED_PER_TYPE else None


class Broadcast(Struct, frozen=True, tag="Cast"):
    """A message to all live tasks of a role but the sender, published once. latest: as in Send."""

    role: ShortStr
    message: Any
    latest: bool = False


class RunOp(Struct, frozen=True, tag="Run"):
    """A named tensor computation. into: handles for outputs, otherwise new ones; an input's handle is updated in place."""

    op: ShortStr
    refs: dict[ShortStr, Ref]
    tag: Tag
    numbers: OpParams = {}
    into: dict[ShortStr, Handle] = {}


class RunOpOnMessage(RunOp, frozen=True, tag="RunOn"):
    """A Run with a message as its input `argument`; its output `result` comes back in Ran (ADR 32). It must not stand behind a Save."""

    argument: Any = None
    concurrent: bool = field(default=False, name="aside")
    """It runs in order with others of this kind, and at the same time as the ordinary ops."""


class Cancel(Struct, frozen=True, tag="Cancel"):
    """Forget a Run that has not begun; the event of one that has begun is not delivered."""

    tag: Tag


class SetTimer(Struct, frozen=True, tag="WakeAt"):
    """Deliver `TimerFired` at job time `when`, in seconds; replaces the last SetTimer."""

    when: Finite


class SaveCheckpoint(Struct, frozen=True, tag="Save"):
    """Make the state durable; see the module text. label: the round or step that all tasks of the job agree on."""

    label: CheckpointLabel


class RollBack(Struct, frozen=True, tag="Rewind"):
    """Go on from the task's newest Save at or below `label`: `Restored` follows, or `Started` if there is none. Commands behind it are dropped.

    It waits for nothing. What the task did since that Save is undone here: its ops, alarms, waiting events and messages that have not arrived, its
    newer Saves, finished or not. Messages leave again once the disk has forgotten those Saves. Until then a crash, and until the next copy a move,
    begins at an undone Save, as if there had been no Rewind: compare the label of `Restored` with the one that was agreed on.
    """

    label: CheckpointLabel
    why: Text = ""
    """The reason, for the machine that goes on: see Rewound."""


class CloseRound(Struct, frozen=True, tag="Close"):
    """Root task only: a round is closed. Rounds close in order; a round closed again after a Rewind replaces the older record.

    The host reports the round to the coordinator once the root's Save of it is safe (ADR 8).
    """

    record: RoundRecord


class ReportMetric(Struct, frozen=True, tag="Measure", omit_defaults=True):
    """A number for the metrics, by its field's standard name (loss, accuracy, staleness_rounds …)."""

    name: ShortStr
    value: AnyFloat
    reason: Literal[RefusalReason, ""] = ""
    """Reason for which `value` things called `name` (updates, rows …) do not count: such values add up, all others replace the last one."""


class Finish(Struct, frozen=True, tag="Finish"):
    """The task's work is done; from the root task: the job is done. refs: the result (`weights`; the host adds Machine.kept_models, by the round's number);
    why: the reason of a failure, or ''."""

    refs: dict[ShortStr, Ref] = {}
    numbers: Metrics = {}
    why: Text = ""


Command = (
    Send
    | Broadcast
    | RunOp
    | Cancel
    | SetTimer
    | SaveCheckpoint
    | RollBack
    | CloseRound
    | ReportMetric
    | Finish
    | Respond
    | ServedVersions
)


class Machine(Struct, kw_only=True):
    """Base of all machines: a mutable struct whose fields are the whole state."""

    def step(self, event: Event, now: float) -> list[Command]:
        """Take an event and return commands. now: seconds of job time."""
        raise TypeError(f"{type(self).__name__} does not define step()")

    def waiting(self, now: float) -> Waiting | None:
        """The reason for which this task waits now, or None. Pure."""
        return None

    def status_note(self) -> str:
        """A remark for a person, e.g. a choice that the task made and its reason; '' = none. Pure."""
        return ""

    def stop(self, reason: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        """Root task only: commands that lead to a Finish, because the job must end (a budget is used up) with the model of this state.

        The state is that of its newest Save; its alarm is off, and events come until the Finish. By default the result is the state's
        `weights`, the newest whole model; a method that keeps its model in parts, or elsewhere, overrides this. roster: as in Rewound.
        """
        weights: Ref | None = getattr(self, "weights", None)
        if weights is None:
            return [Finish(why=f"{reason}; there was no model yet")]
        return [Finish({"weights": weights}, self.latest_metrics())]

    def kept_models(self) -> dict[int, Ref]:
        """Root task only: models of earlier rounds that go with the result; by default those of the state's `round_log`. Pure."""
        models: dict[int, Ref] = getattr(self._round_log(), "kept", {})
        return models

    def personalised_model(self, shared: Ref | None) -> Ref | RunOp | None:
        """Task with data only: its model for the job's result, whole or the blocks that replace shared ones; or the op that gives it as `own` or
        `weights`; None before it has one. shared: the result's weights, if the method derives models from them. Pure (ADR 44)."""
        return None

    def state_for_replica(self) -> Self | None:
        """The state for the copy of a Save, if that leaves out values; the task must be able to go on from it (ADR 40). Pure."""
        return None

    def state_for_checkpoint(self) -> Self | None:
        """The state for a Save, if that leaves out an update which the task makes again when it is called (ADR 27). Such a Save holds neither the
        spool nor the commands behind it. Pure."""
        return None

    def latest_metrics(self) -> Metrics:
        """Root task only: numbers of the newest closed round, by default those of the state's `round_log`; {} before the first. Pure."""
        return dict(getattr(self._round_log(), "latest_metrics", {}))

    def serving(self) -> ServingState | None:
        """None unless the task serves; only then it gets the events of fog_common.runtime.serving_events. Pure."""
        return None

    def take_request_sample(self, max_requests: int) -> Any:
        """A task that serves: hand over a sample of the requests since the last call, and keep at most so many for the next. No step depends
        on them."""
        return None

    def serving_counters(self) -> dict[str, float]:
        """A task that serves: its counters for the metrics, which only grow. Pure."""
        return {}

    def progress(self) -> int:
        """The round that the task works on, for which its bytes and joules count; 0: none. Pure."""
        return 0

    def _round_log(self) -> Any:
        """Return the root's RoundLog, or None. A plug-in may also keep it in a field named `ledger`."""
        return getattr(self, "round_log", None) or getattr(self, "ledger", None)


keep_old_members(
    Machine,
    {
        "copied": "state_for_replica",
        "counted": "serving_counters",
        "figures": "latest_metrics",
        "kept": "kept_models",
        "note": "status_note",
        "own_model": "personalised_model",
        "stored": "state_for_checkpoint",
        "take_answered": "take_request_sample",
    },
    keywords={"most": "max_requests"},
)
keep_old_names(__name__)
