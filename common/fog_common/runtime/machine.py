"""The contract between a task's state machine and the host, the part of a job's worker process that runs it.

A task's logic is a pure state machine, which receives events and returns commands:

    class Server(Machine):  # the fields are the entire state
        def step(self, event: Event, now: float) -> list[Command]: ...

A machine never touches sockets, clocks, threads or logs, so the same machine runs live and in the simulator. It does
not see tensors either, except through `RunOpWithArgument`. It holds refs to them, and asks the host to run ops on those
refs. `now` is job time in seconds, which is stored in each checkpoint and continues from there after a restore. All
randomness is a function of (seed, slot, training step).

Terms:

- The *root* is the task whose checkpoints make a round final, such as the server of FedAvg.
- A *label* is the number of the round or training step at which a checkpoint is saved.
- A checkpoint of the root is *safe* once its replica is on another node's disk, or at once if no replica is kept.
- A task *moves* when the coordinator places it on another node, where it is restored from a checkpoint.
- The *spool* is a task's durable queue of sent messages that may have to be sent again.
- The *placement table* is the coordinator's assignment of tasks to nodes. Its version number is the *view*, and each of
  its rows is a `Peer`, which describes one task.

The host (`fog_common.runtime.host.host`) guarantees the following:

- A task receives one event at a time, and its commands are performed in the order in which it returns them.
- A task's ops run in the order of their `RunOp` commands. Each ends with `OpCompleted` or `OpFailed`, which carries the
  tag of the command.
- `SaveCheckpoint(label)` is a barrier. The state after this call of `step` becomes durable together with *every command
  that follows in the same list*, and later messages leave only then. After a crash the host restores that state,
  performs those commands again and delivers `Restored(label)`. Nothing else is replayed.
- A message reaches a live receiver at least once, in any order. Receivers deduplicate by task and round or step.
- A `Send(keep=label)` stays in the sender's spool, even across crashes, until the root's checkpoint with that label or
  a later one is known to be safe. Until then it is sent again to every new instance of its receiver. Of an
  `ExpiringMessage` type, the spool keeps only the newest messages.
- A `Send(defer_s=seconds)` names its blobs by digest, and leaves it to other tasks to carry their bytes. The sender
  pushes the bytes itself once that time has passed.
- `RollBack(label)` takes the task back to an older checkpoint. No other task follows automatically.
- A ref stays valid while it is reachable from the state, a retained checkpoint (see
  `checkpoints.index.labels_to_keep`), a spooled or unacknowledged message, or a pending op.

The `tag=` and `name=` strings below are stored names, which is why some differ from the names in the code. "ADR n"
refers to a design record in docs/design/adr.
"""

from __future__ import annotations

from typing import Any, Final, Literal

from msgspec import Struct

from fog_common.compat.backports import Self
from fog_common.runtime.serving_events import Deployed, RequestReceived, Respond, ServedVersions, ShuttingDown
from fog_common.telemetry.metrics import RefusalReason
from fog_common.wire.control.peers import Peer as Peer  # noqa: PLC0414 - re-exported for machines
from fog_common.wire.control.slots import Slots
from fog_common.wire.control.task_progress import RoundRecord as RoundRecord  # noqa: PLC0414
from fog_common.wire.control.task_progress import Waiting as Waiting  # noqa: PLC0414
from fog_common.wire.facts import NodeLink
from fog_common.wire.serving.deployment import ServingState
from fog_common.wire.types import (
    AnyFloat,
    CheckpointLabel,
    Digest,
    Finite,
    Integer,
    ItemsBy,
    NonNegativeFloat,
    NonNegativeInt,
    ShortStr,
    Text,
)

MAX_SPOOLED_PER_TYPE: Final = 4
"""How many messages of one `ExpiringMessage` type a spool holds by default."""

# -- refs ----------------------------------------------------------------------------------


class Blob(Struct, frozen=True, tag="blob", array_like=True, gc=False):
    """A reference to immutable bytes.

    `digest` is their BLAKE3 hash in 64 hex digits. One-time bytes, which are sent once and checked only by CRC, have a
    name that starts with `~` instead.
    """

    digest: Digest
    size: NonNegativeInt


class Handle(Struct, frozen=True, tag="handle", array_like=True, gc=False):
    """A reference to a value that exists only in this process.

    An op that consumes the value may update it in place. The host turns a handle into a `Blob` when it checkpoints or
    sends it.
    """

    name: ShortStr

    @property
    def transient(self) -> bool:
        """Whether the value is never encoded or sent, which a name that starts with `~` declares.

        A transient value may be any object except a dict. A checkpoint keeps only its name, so an op gets None for it
        after a crash, a move or a rollback. Until then the value lives on, whether or not the state refers to it
        (ADR 50).
        """
        return self.name.startswith("~")


Ref = Blob | Handle


# -- messages with rows --------------------------------------------------------------------


class RowMessage(Struct, frozen=True):
    """Base class of messages that carry raw rows of a node's data.

    Hosts pass them on only if the nodes consent (see `fog_common.wire.data.consent`).
    """


class ForwardedRowMessage(RowMessage, frozen=True):
    """Base class of messages that forward other nodes' rows to a task with data.

    `owners` are the slots that the rows came from. Each of them must consent to the receiver as well.
    """

    owners: Slots


Tag = tuple[Text | Integer, ...]
"""A machine's own identifier for one run of an op, such as ("train", 3)."""
Metrics = ItemsBy[ShortStr, AnyFloat]
OpParams = ItemsBy[ShortStr, AnyFloat | Integer | Text]

# -- events --------------------------------------------------------------------------------


class Started(Struct, frozen=True, tag="Started"):
    """The first event of a new task.

    `roster` lists the live tasks in this node's placement table: this task, the root, the tasks that it talks to, and
    perhaps others.
    """

    roster: tuple[Peer, ...] = ()
    why: str = ""
    """The reason of a `RollBack` that found no checkpoint."""


class Delivered(Struct, frozen=True, tag="Delivered"):
    """A message has arrived, and all its blobs are on this node."""

    sender: str
    """A task, or an ingress peer, which is a client that may send requests to tasks (see `Placement.ingress`)."""
    message: Any


class OpCompleted(Struct, frozen=True, tag="Ran"):
    """An op has succeeded.

    `tag` is the tag of its `RunOp`, `refs` are its outputs by name, and `numbers` are the metrics that it measured.
    """

    tag: Tag
    refs: dict[str, Ref] = {}
    numbers: Metrics = {}
    seconds: NonNegativeFloat = 0.0
    """How long the op kept this node busy."""
    result: Any = None
    """The output `result` of a `RunOpWithArgument`."""


class OpFailed(Struct, frozen=True, tag="Failed"):
    """An op has failed. `tag` is the tag of its `RunOp`, and `why` is a human-readable reason."""

    tag: Tag
    why: str


class TimerFired(Struct, frozen=True, tag="Woke"):
    """The time that the last `SetTimer` asked for has come."""


class Joined(Struct, frozen=True, tag="Joined"):
    """A task has become live, either for the first time or as a new instance on another node or worker.

    `view` is the version of the placement table that brought the change.
    """

    peer: Peer
    view: int = 0


class Left(Struct, frozen=True, tag="Left"):
    """An instance of a task is gone.

    `in_order` is true if a new instance is already live, in which case its `Joined` follows. `view` is the version of
    the placement table that brought the change.
    """

    peer: Peer
    in_order: bool = False
    view: int = 0


class Restored(Struct, frozen=True, tag="Rewound"):
    """The state was restored from the checkpoint `label`, after a crash, a move to another node or a rollback.

    `roster` lists the live tasks, as in `Started`.
    """

    label: int
    roster: tuple[Peer, ...] = ()
    why: str = ""
    """The reason given in the `RollBack`, which the restored state cannot know. It is empty after a crash or a move."""


class TreeChanged(Struct, frozen=True, tag="Regrouped"):
    """The tasks have new parents in the aggregation tree.

    Only a job whose tree may change gets this event, and there it also follows each `Started` and `Restored`. `tree` is
    a version number that rises with each change. `tasks` lists every task in the placement table, live or not.
    """

    tree: int
    tasks: tuple[Peer, ...] = ()


class Nearby(Struct, frozen=True, tag="Nearby"):
    """Lists the tasks that this node can reach directly at the moment.

    Only mobile nodes get this event, and only in a method whose tasks with data talk to each other (`Method.contacts`).
    """

    seconds: dict[str, float]
    """How long the contact with each task is expected to last."""
    at: float = 0.0
    """The job time of the observation."""
    link: NodeLink = NodeLink()
    """The network interface through which this node reaches them."""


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
    """Send a message to one task, or to an ingress peer that the placement table names.

    With `keep`, the message stays in the spool until the root's checkpoint with that label is safe. With `latest`, a
    newer message of the same type to the same task makes it obsolete.
    """

    to: ShortStr
    message: Any
    keep: CheckpointLabel | None = None
    latest: bool = False
    once: bool = False
    """Whether the refs travel as one-time bytes, which have a CRC but no hash and are never stored. This suits
    activations and gradients.
    """
    defer_s: NonNegativeFloat = 0.0
    """How many seconds the bytes of the refs are held back, because another task is expected to bring them. The message
    is delivered as soon as the receiver has the bytes from any source. It carries their digests, so no other task can
    alter them.
    """
    newest: NonNegativeInt = 0
    """If not 0, only this many unacknowledged messages of this type to that task are kept. This bounds the memory that
    an unresponsive receiver costs.
    """


class PerRequestMessage(Struct, frozen=True, gc=False):
    """Base class of messages that are sent for every inference request.

    Their acknowledgements are delayed a little, so that several messages can share one (ADR 33).
    """


class InlineTensorMessage(Struct, frozen=True, gc=False):
    """Base class of messages whose `bytes` fields hold tensors, which count as traffic just as blobs do."""


class CatchUpMessage(Struct, frozen=True):
    """Base class of messages that may bring a full model to a task that has just joined or has fallen behind.

    Their bytes are counted separately.
    """

    @property
    def is_catch_up(self) -> bool:
        return True


class ExpiringMessage(Struct, frozen=True):
    """Base class of messages that a spool may shrink or drop once it holds newer ones of the same type."""

    def expired_form(self, newer_count: int, keep: int) -> Self | None:
        """Return what the spool should keep of this message.

        Args:
            newer_count: How many newer messages of this type the spool holds.
            keep: The `keep` label of the message's `Send`.

        Returns:
            The message to keep, or None to drop it. Dropping is safe because a root that has lost its newest
                checkpoints asks for those rounds again.
        """
        return self if newer_count < MAX_SPOOLED_PER_TYPE else None


class Broadcast(Struct, frozen=True, tag="Cast"):
    """Publish a message once for all live tasks of a role, except the sender. `latest` works as in `Send`."""

    role: ShortStr
    message: Any
    latest: bool = False


class RunOp(Struct, frozen=True, tag="Run"):
    """Run a named tensor computation.

    `refs` are its inputs and `numbers` its scalar parameters. `tag` comes back in the event that ends the op. `into`
    names the handles that receive outputs, and other outputs get new handles. Naming an input's handle there updates it
    in place.
    """

    op: ShortStr
    refs: dict[ShortStr, Ref]
    tag: Tag
    numbers: OpParams = {}
    into: dict[ShortStr, Handle] = {}


class RunOpWithArgument(RunOp, frozen=True, tag="RunOn"):
    """Run an op that takes a message as its input `argument` (ADR 32).

    Its output `result` comes back in `OpCompleted`. This command must not follow a `SaveCheckpoint` in the same list.
    """

    argument: Any = None
    concurrent: bool = False
    """Whether the op runs in parallel with ordinary ops. Concurrent ops still run in order among themselves."""


class Cancel(Struct, frozen=True, tag="Cancel"):
    """Cancel the ops with this tag. An op that has already begun runs on, but its event is not delivered."""

    tag: Tag


class SetTimer(Struct, frozen=True, tag="WakeAt"):
    """Deliver `TimerFired` at the job time `when`, in seconds. A task has one timer, so this replaces the last one."""

    when: Finite


class SaveCheckpoint(Struct, frozen=True, tag="Save"):
    """Make the state durable, and hold back later messages until it is (see the module docstring).

    `label` is the round or step number, on which all tasks of the job agree.
    """

    label: CheckpointLabel
    anchors: tuple[CheckpointLabel, ...] | None = None
    """If given, only checkpoints with these labels are replicated, and the task retains them beside its newest two."""


class RollBack(Struct, frozen=True, tag="Rewind"):
    """Continue from the task's newest checkpoint at or below `label`.

    `Restored` follows, or `Started` if there is no such checkpoint. Later commands of the same list are dropped.

    The rollback takes effect at once. It undoes what the task has done on this node since that checkpoint: its ops,
    timers, queued events, messages that have not arrived, and newer checkpoints, whether or not they were fully
    written. Messages leave again once the disk has dropped those checkpoints.

    A crash before that moment, or a move before the next replica has arrived, restores an undone checkpoint as if there
    had been no rollback. A machine should therefore compare the label of `Restored` with the one agreed on.

    A root that is being stopped may still go back to an older checkpoint, from which it is stopped again.
    """

    label: CheckpointLabel
    why: Text = ""
    """The reason, which the restored machine receives as `Restored.why` or `Started.why`."""


class CloseRound(Struct, frozen=True, tag="Close"):
    """Record that a round is complete. Only the root task may return this command.

    Rounds close in order, and a round that closes again after a rollback replaces the older record. The host reports a
    round to the coordinator once the root's checkpoint of it is safe (ADR 8).
    """

    record: RoundRecord


class ReportMetric(Struct, frozen=True, tag="Measure", omit_defaults=True):
    """Report the value of a metric under its standard name, such as loss, accuracy or staleness_rounds."""

    name: ShortStr
    value: AnyFloat
    reason: Literal[RefusalReason, ""] = ""
    """If set, `value` is a count of items of the kind `name` (updates, rows …) that were refused for this reason. These
    counts add up, whereas any other value replaces the previous one.
    """


class Finish(Struct, frozen=True, tag="Finish"):
    """End the task. If the root task returns this command, it ends the job.

    `refs` holds the result, with the model under `weights`. The host adds `Machine.kept_models` under their round
    numbers. `numbers` are the final metrics. `why` is the reason for a failure, and is empty on success.
    """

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
    """Base class of all task state machines: a mutable struct whose fields are the entire state.

    A subclass must define `step`. The other methods are optional hooks, and those marked as pure must not change the
    state. The module docstring describes what the host guarantees.
    """

    def step(self, event: Event, now: float) -> list[Command]:
        """Handle one event.

        Returns:
            The commands for the host to perform, in order.
        """
        raise TypeError(f"{type(self).__name__} does not define step()")

    def on_job_changed(self, fresh: Any) -> None:
        """Take from a newly built machine what the coordinator has added to the job since this state was saved.

        The host calls this after it has decoded a checkpoint.
        """

    def waiting(self, now: float) -> Waiting | None:
        """Return what this task is waiting for, or None if it is not waiting. Pure."""
        return None

    def status_note(self) -> str:
        """Return a remark for the user, such as a choice that the task made and why, or an empty string. Pure."""
        return ""

    def stop(self, reason: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        """Begin to end the job early with the model in this state, for example because a budget is used up.

        The host calls this only on the root, after restoring its newest checkpoint and clearing its timer. Events keep
        arriving until the machine returns `Finish`. By default the result is the state's `weights`, the newest full
        model. A method that keeps its model in parts, or elsewhere, must override this.

        Args:
            reason: Why the job must end.
            roster: The live tasks, as in `Restored`.

        Returns:
            Commands that lead to a `Finish`.
        """
        weights: Ref | None = getattr(self, "weights", None)
        if weights is None:
            return [Finish(why=f"{reason}; there was no model yet")]
        return [Finish({"weights": weights}, self.latest_metrics())]

    def kept_models(self) -> dict[int, Ref]:
        """Return the models of earlier rounds that belong to the job's result, by round. Pure.

        Only the root is asked. By default the models come from the state's `round_log`, its record of the rounds.
        """
        models: dict[int, Ref] = getattr(self._round_log(), "kept", {})
        return models

    def personalised_model(self, shared: Ref | None) -> Ref | RunOp | None:
        """Return this task's personalised model for the job's result (ADR 44). Pure.

        Only tasks with data are asked.

        Args:
            shared: The global model that is the job's result, if the method derives personalised models from them.

        Returns:
            A ref to the full model or to the layers that replace global ones, or an op that produces the model as its
                output `own` or `weights`. None if the task has no model yet.
        """
        return None

    def state_for_replica(self) -> Self | None:
        """Return a smaller state for the replica of a checkpoint, or None to replicate the full state. Pure.

        The task must be able to continue from the smaller state (ADR 40).
        """
        return None

    def state_for_checkpoint(self) -> Self | None:
        """Return a smaller state for the checkpoint, or None to store the full state. Pure.

        The smaller state leaves out an update that the task computes again when it is asked for it (ADR 27). Its
        checkpoint holds neither the spool nor the commands that follow the `SaveCheckpoint`.
        """
        return None

    def latest_metrics(self) -> Metrics:
        """Return the metrics of the newest closed round, or an empty dict before the first. Pure.

        Only the root is asked. By default the metrics come from the state's `round_log`, which adds the counts of the
        newest evaluation, so that a job that is stopped has a report too.
        """
        return dict(getattr(self._round_log(), "result_metrics", {}))

    def unlisted_rounds(self) -> list[RoundRecord]:
        """Return the closed rounds that are not in the history yet, because they wait for an evaluation. Pure.

        Only the root is asked, when a job that was stopped delivers its model, which includes these rounds. By default
        they come from the state's `round_log`.
        """
        return list(getattr(self._round_log(), "unlisted_rounds", ()))

    def serving(self) -> ServingState | None:
        """Return the task's serving state, or None if it does not serve a model. Pure.

        Only a task that serves gets the events of `fog_common.runtime.serving_events`.
        """
        return None

    def take_request_sample(self, max_requests: int) -> Any:
        """Hand over a sample of the requests that were served since the last call.

        The task keeps at most `max_requests` requests for the next call. `step` must not depend on the sample.
        """
        return None

    def serving_counters(self) -> dict[str, float]:
        """Return the metric counters of a task that serves. They never decrease. Pure."""
        return {}

    def progress(self) -> int:
        """Return the round that the task is working on, or 0 if none. Its traffic and energy count towards it. Pure."""
        return 0

    def _round_log(self) -> Any:
        """Return the root's RoundLog, or None."""
        return getattr(self, "round_log", None)
