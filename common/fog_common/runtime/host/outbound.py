"""Messages that leave a host: sends, casts, the job's result. All refs in them become blobs here."""

from __future__ import annotations

from collections import deque
from typing import Final

import msgspec
from msgspec import UNSET

from fog_common.ids import CLOUD_SITE, COORDINATOR
from fog_common.runtime.checkpoints.spool import WINDOW
from fog_common.runtime.effects import RESULT, Result
from fog_common.runtime.host.state import HostState
from fog_common.runtime.host.task import OpenTask
from fog_common.runtime.machine import Blob, Cast, Delivered, Finish, Peer, RowMessage, Send, Started
from fog_common.runtime.personalised_models import Collector
from fog_common.runtime.ref_traversal import map_refs, refs_in
from fog_common.transfer.messages import Address
from fog_common.wire import topics
from fog_common.wire.text import printable

REMEMBERED_DELIVERIES: Final = 16
_encoder = msgspec.msgpack.Encoder()


class Outbound:
    def __init__(self, hosted: HostState) -> None:
        self._hosted = hosted
        self._delivered: deque[tuple[str, Send, tuple[str, int, int]]] = deque(maxlen=REMEMBERED_DELIVERIES)
        """(task, kept message with blobs, instance that has accepted it), of the last such messages."""

    def perform(self, now: float, task: OpenTask, command: Send | Cast | Finish) -> None:
        """Perform a command that no Save holds back any more."""
        match command:
            case Send():
                self.send(now, task, command)
            case Cast():
                self._cast(now, task, command)
            case Finish():
                self._finish(now, task, command)

    def keep(self, task: OpenTask, send: Send) -> Send:
        """Put a message into the task's spool; returns the message with blobs for handles."""
        fixed: Send = map_refs(send, lambda ref: self._hosted.refs.blob(task.peer.task, ref))
        task.kept.add(fixed)
        return fixed

    def send(self, now: float, task: OpenTask, send: Send) -> None:
        hosted, name = self._hosted, task.peer.task
        if send.keep is not None:
            if send.keep <= hosted.root_saved:
                task.kept.remove(send)  # the root has saved it while a Save held it back
                return
            send = self.keep(task, send)
        peer = hosted.table.peers.get(send.to)
        if hosted.table.is_ingress(send.to) and (address := hosted.table.address_of(send.to)) is not None and hosted.sessions.make_way(send.to):
            self._hand_over(now, name, map_refs(send, lambda ref: hosted.refs.blob(name, ref, send.once)), address)
            return
        if peer is None or not peer.live:
            hosted.count("sends_without_receiver_total")  # a kept one leaves when the receiver is placed
            if send.to in hosted.undelivered and send.keep is None:
                hosted.undelivered.note(name, map_refs(send, lambda ref: hosted.refs.blob(name, ref, send.once)))
            return
        fixed: Send = map_refs(send, lambda ref: hosted.refs.blob(name, ref, send.once))
        if peer.node == hosted.me.node:
            hosted.post(send.to, Delivered(name, fixed.message))
            return
        if send.keep is not None and task.kept.release(fixed):
            self.advance(now, task, send.to)
        else:
            self._hand_over(now, name, fixed, hosted.table.address(peer))

    def advance(self, now: float, task: OpenTask, to: str) -> None:
        """Send the next messages of the spool to a task on another node, as far as the spool's window allows."""
        hosted, name = self._hosted, task.peer.task
        peer = hosted.table.peers.get(to)
        if peer is not None and peer.live and peer.node != hosted.me.node:
            for send in task.kept.leaving(to, WINDOW - hosted.mail.kept_under_way(name, to)):
                self._hand_over(now, name, send, hosted.table.address(peer))

    def _hand_over(self, now: float, name: str, send: Send, to: Address) -> None:
        """Send a message to another node; rows that may not go there stay."""
        if not self._withheld(now, name, send, to.node):
            self._hosted.mail.send(now, name, send, to)

    def _withheld(self, now: float, name: str, send: Send, to: str) -> bool:
        hosted = self._hosted
        if why := hosted.gate.refusal(hosted.table, send.message, hosted.me.node, to):
            hosted.count("withheld_rows_total")
            hosted.stimuli.note(now, "rows withheld", name, (to, why))
        return bool(why)

    def withhold(self, now: float) -> None:
        """Take back letters with rows that may not go to their receivers any more."""
        peers = self._hosted.table.peers
        for key, name, send in self._hosted.mail.sends():
            if send.to in peers and self._withheld(now, name, send, peers[send.to].node):
                self._hosted.mail.cancel(key)

    def _cast(self, now: float, task: OpenTask, cast: Cast) -> None:
        hosted, name = self._hosted, task.peer.task
        peers = [peer for peer in hosted.table.peers.values() if peer.role == cast.role and peer.live and peer.task != name]
        if not peers:
            return
        if not hosted.program.may_cast(task.peer.role, cast.role) or isinstance(cast.message, RowMessage):  # nobody listens, or all could
            for peer in peers:
                self.send(now, task, Send(peer.task, cast.message, latest=cast.latest))
            return
        fixed: Cast = map_refs(cast, lambda ref: hosted.refs.blob(name, ref))
        for peer in peers:
            if peer.node == hosted.me.node:
                hosted.post(peer.task, Delivered(name, fixed.message))
        members = {peer.node: hosted.table.address(peer) for peer in peers if peer.node != hosted.me.node}
        if cast.latest:
            hosted.mail.outdate(name, cast.message, {cast.role, *(peer.task for peer in peers)})
        if not members:
            return
        scope = hosted.me.site if all(address.site == hosted.me.site for address in members.values()) else topics.ALL_SITES
        hosted.mail.cast(now, name, fixed, scope, members)

    def _finish(self, now: float, task: OpenTask, finish: Finish) -> None:
        hosted, name = self._hosted, task.peer.task
        if hosted.program.own is not None and name == hosted.table.root and not finish.why and not (task.collector and task.collector.over):
            if task.collector is None:
                task.collector = Collector.of(hosted.program.own, finish, hosted.table.peers.values(), task.job_now(now))
                hosted.post(name, Started())
                hosted.change(urgent=True)
            return
        finish = msgspec.structs.replace(finish, why=printable(finish.why))
        task.finished, task.why = True, finish.why
        task.wake_at = None
        if task.peer.task == self._hosted.table.root:
            kept = {str(number): ref for number, ref in task.machine.kept().items()} if finish.refs else {}
            task.result = msgspec.structs.replace(finish, refs={**finish.refs, **kept})
            self.hand_in(now, task)
        self._hosted.change(urgent=True)

    def hand_in(self, now: float, task: OpenTask) -> None:
        """Send the job's result once the root's last Save is safe, so that no finished job can close its last round again."""
        hosted, finish, name = self._hosted, task.result, task.peer.task
        if finish is not None and (finish.why or task.saved <= hosted.root_saved):
            task.result, task.given = None, finish
            blobs = {key: hosted.refs.whole(name, ref) for key, ref in finish.refs.items()}
            own = {} if task.collector is None or finish.why else task.collector.models
            models = dict.fromkeys(model for model in own.values() if isinstance(model, Blob) and model not in blobs.values())
            result = Result(hosted.job, name, finish.numbers, blobs, task.closed.whole(), finish.why, own or UNSET)
            to = Address(COORDINATOR, CLOUD_SITE, "cloud", hosted.me.kind)
            sent = hosted.mail.post(now, name, RESULT, _encoder.encode(result), (*blobs.values(), *models), to, about=Send(RESULT, result))
            if sent is None and models:
                own |= {slot: "too_large" for slot, model in own.items() if isinstance(model, Blob)}
                task.result = finish
                self.hand_in(now, task)
            elif sent is None and not finish.why:  # the job must end, without its model
                task.result = Finish(numbers=finish.numbers, why=hosted.mail.unsent[name])
                self.hand_in(now, task)

    # -- again -----------------------------------------------------------------------------

    def hand_in_again(self, now: float, task: OpenTask) -> None:
        """A new table after the result was accepted: the coordinator does not have it any more."""
        if task.given is not None and not self._hosted.mail.under_way(task.peer.task):
            task.result = task.given
            self.hand_in(now, task)

    def send_unheard(self, now: float, peer: Peer) -> None:
        """Send a silent task that is live again unchanged the messages that it missed."""
        for name, send in self._hosted.undelivered.back(peer):
            if name in self._hosted.tasks:
                self.perform(now, self._hosted.tasks[name], send)

    def delivered(self, name: str, send: Send, node: str) -> None:
        """Record that the host of `node` has accepted a kept message of the task."""
        peer = self._hosted.table.peers.get(send.to)
        if peer is not None and peer.live and peer.node == node and refs_in(send.message):
            self._delivered.append((name, send, _instance(peer)))

    def resend_kept(self, now: float, name: str, receivers: set[str]) -> None:
        """Send kept messages of the task again to these receivers, but no blobs that the same instance has accepted or is still receiving."""
        hosted = self._hosted
        task = hosted.tasks[name]
        held = [command for _, command in task.held]
        for send in [send for send in task.kept if send.to in receivers and send not in held]:
            instance = _instance(hosted.table.peers[send.to])
            if refs_in(send.message) and ((name, send, instance) in self._delivered or hosted.mail.is_sending(send)):
                continue
            hosted.mail.cancel_same(send)
            self.send(now, task, send)

    def retry_refused(self, now: float) -> None:
        """Send refused messages again under a new table, with which receivers may know the sender.

        Under the same table a Send would be refused again, once for every round trip until the coordinator sends the next one. A Cast goes
        again at once, as a Send: only that can tell a receiver to wait for a table that is on its way to it.
        """
        hosted = self._hosted
        for key, name, command, nodes in hosted.mail.take_refused():
            refusers = [peer for peer in hosted.table.peers.values() if peer.node in nodes and peer.live and _is_addressed(peer, command)]
            in_vain = refusers and isinstance(command, Send) and not hosted.mail.predates_table(key)
            if in_vain or not hosted.tasks[name].peer.live:  # wait for the next table
                for node in nodes:
                    hosted.mail.refused(key, node)
                continue
            for peer in refusers:
                again = command if isinstance(command, Send) else Send(peer.task, command.message, latest=command.latest)
                self.perform(now, hosted.tasks[name], again)
            hosted.mail.retried(key, nodes)


def _instance(peer: Peer) -> tuple[str, int, int]:
    return peer.node, peer.incarnation, peer.since


def _is_addressed(peer: Peer, command: Send | Cast) -> bool:
    return command.to == peer.task if isinstance(command, Send) else command.role == peer.role
