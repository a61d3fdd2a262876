"""Conversion of checkpoints of earlier format versions to the state machines of today.

Versions 2 and 3 have today's fields, except in compressed jobs of `fog` and of asynchronous rounds, whose tasks each had their own form of a channel.

Version 1 had five methods, whose roots kept the job's history in their state. Its checkpoints are converted by
building the task anew and giving it what had been learned: weights, optimiser state, local blocks, closed rounds. The round that was open is
called again, so its messages are dropped. Every trainer repeats a round from the state with which it first began it.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec
from msgspec import Struct, field
from msgspec.structs import fields, replace

from fog_common.errors import WireError
from fog_common.runtime.checkpoints.closed_rounds import saved_rounds
from fog_common.runtime.checkpoints.record import Codebook, Record
from fog_common.runtime.machine import Command, Finish, Machine, Peer, RoundRecord, Run, Send
from fog_learning.compression.channel import CompressedClientChannel, CompressedServerChannel
from fog_learning.compression.messages import Delivery
from fog_learning.core.round_log import Ledger
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.methods.fog.aggregator import Aggregator
from fog_learning.methods.fog.root import Root
from fog_learning.methods.fog.trainer import Leaf
from fog_learning.methods.gossip.messages import Report
from fog_learning.methods.gossip.observer import Observer
from fog_learning.methods.gossip.peer import GossipPeer
from fog_learning.protocols.buffered.server import BufferServer
from fog_learning.protocols.buffered.trainer import BufferTrainer
from fog_learning.protocols.star.server import Server
from fog_learning.protocols.star.trainer import Trainer
from fog_learning.protocols.tree.head import ClusterHead
from fog_learning.protocols.tree.messages import Child
from fog_learning.research.centralized.center import Center
from fog_learning.research.fcddt.trunk import Trunk
from fog_learning.validation.job_reader import resolve_method


class _Old(Struct):
    """A checkpoint of version 1 while it is converted."""

    label: int
    state: dict[str, Any]
    rest: list[Command]
    kept: list[Send]
    closed: list[RoundRecord] = field(default_factory=list)
    """Rounds that leave the state for the record."""

    def give(self, target: Struct, *names: str) -> None:
        """Set these fields of the target to the stored values."""
        types = {each.name: each.type for each in fields(target)}
        for name in names:
            setattr(target, name, msgspec.convert(self.state[name], types[name]))

    def fill(self, ledger: Ledger, number: int, unrated: Iterable[Any], lost: Iterable[Any] = ()) -> None:
        """Move the history into a ledger that stands at round `number`. unrated: rounds whose evaluation is still to come; lost: those that get none."""
        history = sorted(msgspec.convert([*self.state["history"], *lost], list[RoundRecord]), key=lambda record: record.round)
        ledger.round, ledger.newest = number, history[-1] if history else None
        ledger.unrated = {record.round: record for record in msgspec.convert([each for each in unrated if each], list[RoundRecord])}
        waits_from = min(ledger.unrated, default=number + 1)
        ledger.rated = {record.round: record for record in history if record.round > waits_from}
        ledger.over = any(isinstance(command, Finish) for command in self.rest)
        self.closed = [record for record in history if record.round < waits_from]

    def drop_open_round(self) -> None:
        """Keep only what belongs to the closed round: its evaluation, or the end of the job."""
        self.rest = [each for each in self.rest if isinstance(each, Finish) or (isinstance(each, Run) and each.op == "evaluate")]
        self.kept = []


def _server(server: Server, old: _Old) -> None:
    old.give(server, "weights", "branch", "moments", "heard", "late")
    server.heard.pop(old.label + 1, None)
    server.closing.recent = old.state["recent"]
    server.phase = "rating" if old.state["phase"] == "rating" else "idle"
    old.fill(server.ledger, old.label, [old.state["unrated"]])
    old.drop_open_round()


def _trainer(trainer: Trainer, old: _Old) -> None:
    old.give(trainer, "newest", "branch", "own", "grown", "at")
    old.drop_open_round()


def _center(center: Center, old: _Old) -> None:
    old.give(center, "weights", "opt", "sources", "samples", "counts")
    center.phase, center.owners = "training", {slot: task for task, slot in center.sources.items()}
    old.fill(center.ledger, old.state["round"], [old.state["unrated"]])


def _trunk(trunk: Trunk, old: _Old) -> None:
    old.give(trunk, "number", "attempt", "local", "trunk", "opt")
    trunk.phase = "ending" if old.state["phase"] == "ending" else "idle"
    old.fill(trunk.ledger, old.label, [old.state["unrated"]])


def _root(root: Root, old: _Old) -> None:
    old.give(root, "weights", "base")
    root.head.size_bytes, root.head.closing.recent = old.state["head"]["size_bytes"], old.state["head"]["recent"]
    root.phase = "rating" if old.state["phase"] == "rating" else "idle"
    _keep_heads(root.head, old)
    waiting = old.state["unrated"]
    old.fill(
        root.ledger, old.label, [each for each in waiting if each["round"] == old.label], [each for each in waiting if each["round"] < old.label]
    )
    old.drop_open_round()


def _aggregator(aggregator: Aggregator, old: _Old) -> None:
    old.give(aggregator, "newest", "base", "basis", "period", "saved")
    aggregator.head.closing.recent = old.state["head"]["recent"]
    _keep_heads(aggregator.head, old)
    old.drop_open_round()


def _keep_heads(head: ClusterHead, old: _Old) -> None:
    """Keep the members that head clusters, so that the next round waits for one that starts after this task."""
    head.children = {name: Child("", heads=True) for name in old.state["head"]["children"] if name.startswith("aggregator-")}


def _leaf(leaf: Leaf, old: _Old) -> None:
    old.give(leaf, "newest", "own", "grown", "at", "basis", "saved")
    old.drop_open_round()


def _observer(observer: Observer, old: _Old) -> None:
    old.give(observer, "peers", "told", "ahead", "reports", "asked", "result")
    observer.reports = {number: {peer: _unsketched(each) for peer, each in reports.items()} for number, reports in observer.reports.items()}
    old.fill(observer.ledger, old.state["round"], old.state["measuring"].values())


def _peer(peer: GossipPeer, old: _Old) -> None:
    old.give(peer, "done", "new", "weights", "examples", "loss", "begun")
    peer.meeting = old.state["meetings"]
    reports = [each for each in (*old.kept, *old.rest) if isinstance(each, Send) and isinstance(each.message, Report)]
    old.rest, old.kept = [], [replace(send, message=_unsketched(send.message)) for send in reports]


def _unsketched(report: Report) -> Report:
    """Version 1 sketched a model times its mass, which today's observer would take for disagreement."""
    return replace(report, sketch=None)


_FIRST: Final[dict[type[Machine], tuple[Callable[[dict[str, Any]], bool], Callable[[Any, _Old], None]]]] = {
    Server: (lambda state: "history" in state, _server),
    Trainer: (lambda state: "stock" not in state, _trainer),
    Center: (lambda state: "history" in state, _center),
    Trunk: (lambda state: "history" in state, _trunk),
    Root: (lambda state: "history" in state, _root),
    Aggregator: (lambda state: "calling" not in state["head"], _aggregator),
    Leaf: (lambda state: "stock" not in state, _leaf),
    Observer: (lambda state: "history" in state, _observer),
    GossipPeer: (lambda state: "meetings" in state, _peer),
}
"""Machine -> (whether its stored fields are those of version 1, their conversion)."""


def _server_channel(job: JobFile, old: dict[str, Any], **others: Any) -> dict[str, Any]:
    """The stored form of a server's channel that goes on from the reference model and the trail in `old`. others: further stored fields."""
    new = _stored(CompressedServerChannel.of(job))
    references = {} if old["reference"] is None else {str(msgspec.convert(old["down"], Scheme)): old["reference"]}
    return {**new, "references": references, "trail": old["trail"], **others}


def _client_channel(job: JobFile, slot: int, **stored: Any) -> dict[str, Any]:
    """The stored form of a client's channel with these stored fields."""
    return {**_stored(CompressedClientChannel.of(job, slot)), **stored}


def _stored(value: Struct | None) -> dict[str, Any]:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=dict[str, Any])


def _buffer_server(state: dict[str, Any], job: JobFile) -> None:
    old = state["coding"]
    state["coding"] = _server_channel(job, old, receipts=old["receipts"], cast=old["first"], told=old["holds"])


def _buffer_trainer(state: dict[str, Any], job: JobFile) -> None:
    old = state["coding"]
    channel = _client_channel(job, state["slot"], follower=old["follower"], residual=old["residual"], started=old["drawn"])
    state |= {"coding": channel, "made": old["made"], "saves": old["saves"]}


def _fog_links(state: dict[str, Any], job: JobFile) -> None:
    """Convert any machine of fog."""
    old = state["coding"]
    if below := state.get("head", {}).get("intake", {}).get("coding"):
        below["allowed"] = [below["up"]]
    if "accounts" in old:
        state["coding"], state["senders"] = _server_channel(job, old, receipts=old["accounts"]["receipts"]), old["accounts"]
        return
    member = old["member"]
    slot = state["slot"] if "slot" in state else zlib.crc32(state["me"].encode())
    channel = _client_channel(job, slot, follower=member["follower"], started=member["started"])
    if "slot" not in state:
        state["residual"] = {**old["residual"], "learner": old.get("learner", False)}
    else:
        channel["residual"] = old["residual"]
        if model := (state["doing"] or {}).get("model"):  # the op that encodes a full residual may stand behind the checkpoint
            base, last = msgspec.convert(model, Delivery), (old["residual"]["sent"] or [{}])[-1]
            channel |= {"base": (base.digest, base.whole, base.known), "examples": last.get("examples", 0), "measured": last.get("numbers", {})}
    state["coding"] = {**member, "channel": channel}


_THIRD: Final[dict[type[Machine], Callable[[dict[str, Any], JobFile], None]]] = {
    BufferServer: _buffer_server,
    BufferTrainer: _buffer_trainer,
    Root: _fog_links,
    Aggregator: _fog_links,
    Leaf: _fog_links,
}
"""Machine -> the conversion, in place, of its stored fields of version 2 or 3 if they have a `coding`."""


def _with_channel(record: Record, job: JobFile, codebook: Codebook, machine: type[Machine]) -> Record:
    def convert(content: bytes) -> bytes:
        if not (state := msgspec.msgpack.decode(content)).get("coding"):
            return content
        _THIRD[machine](state, job)
        return msgspec.msgpack.encode(codebook.machine(replace(record, machine=msgspec.msgpack.encode(state))))

    if machine not in _THIRD:
        return record
    return replace(record, machine=convert(record.machine), lean=record.lean and convert(record.lean), format=codebook.format)


def converted(record: Record, job: JobFile, codebook: Codebook) -> Record:
    """Convert a checkpoint to the present format. The result names no blob that the stored record does not.

    Raises:
        WireError: The record has the fields of no known version.
    """
    if record.format >= codebook.format or record.label < 0:
        return record
    method, plan = resolve_method(job)
    try:
        is_first, convert = _FIRST.get(kind := method.role(record.role).machine, (None, None))
        if record.format or is_first is None or convert is None or not is_first(state := msgspec.msgpack.decode(record.machine)):
            return _with_channel(record, job, codebook, kind)
        old = _Old(record.label, state, codebook.rest(record), codebook.kept(record))
        machine = method.build(job, plan, _place(record, state))
        convert(machine, old)
    except (msgspec.MsgspecError, LookupError, TypeError, ValueError, StopIteration) as error:
        raise WireError(f"save of {record.task}: {type(error).__name__}: {error}") from None
    rounds = (saved_rounds(old.closed), ())
    return codebook.encode_record(record.task, record.role, record.label, record.job_now, machine, old.rest, old.kept, None, rounds)


def _place(record: Record, state: dict[str, Any]) -> Peer:
    """The task's place in the job, from its state: the table of a node that holds only a replica need not have it."""
    above = state["member"]["head"] if "member" in state else ""
    layer = int(record.task.split("-")[1]) if record.role == "aggregator" else 0  # aggregator-LAYER-NUMBER
    return Peer(record.task, record.role, state.get("slot", -1), "", "", "", parent=above, layer=layer)
