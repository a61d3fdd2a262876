"""Effect of a table of the coordinator on a host: tasks stop, go back or begin, and learn of other tasks.

`Placer.place` takes these steps, in this order:

1. compare: instances that are gone, instances that have come, whether the root is among these (`root_saved` is then unknown);
2. give up messages to instances that are gone, and answers to ingress peers that are; those to a silent one wait for it,
   and one that is back is asked what it has;
3. drop tasks that are not this node's any more, and letters with rows whose owners have withdrawn their consent: before step 4, or they would be
   offered under the new view;
4. stamp letters with the new view;
5. give running tasks `Regrouped` for a new tree, `Left` for all that are gone, then `Joined` for all that have come: before step 7, so that a
   message of a new instance never comes before its `Joined`;
6. open tasks that are new here, from a Save of this disk, of another node, or from the beginning;
7. send again: kept messages to new instances, refused letters, messages that silent tasks missed;
8. copy the newest checkpoints again whose replicas are neither confirmed nor arriving, or whose replica holder changed;
9. listen to the casts of this node's roles; end the job with its present model if the table says stop; hand in a lost result again.

The host then takes letters that waited for this view (fog_common.runtime.host.inbound).

`Placer.go_back` performs a `Rewind`: the present instance of the task is dropped, and the next one begins at an older Save.
"""

from __future__ import annotations

from msgspec import UNSET

from fog_common.runtime.checkpoints.record import Record
from fog_common.runtime.checkpoints.spool import Spool
from fog_common.runtime.effects import Listen
from fog_common.runtime.host.barrier import Barrier
from fog_common.runtime.host.outbound import Outbound
from fog_common.runtime.host.state import HostState
from fog_common.runtime.host.task import OpenTask
from fog_common.runtime.machine import Finish, Joined, Left, Peer, Regrouped, Rewound, Started
from fog_common.runtime.placement_table import Table
from fog_common.wire.control.messages import DesiredJob


class Placer:
    def __init__(self, hosted: HostState, outbound: Outbound, barrier: Barrier) -> None:
        self._hosted = hosted
        self._outbound = outbound
        self._barrier = barrier
        self._listening: tuple[tuple[str, str], ...] = ()

    def place(self, now: float, desired: DesiredJob) -> None:
        """Take over a table with a newer view, by the steps of the module text."""
        hosted, new = self._hosted, desired.placement
        old, hosted.table = hosted.table, Table(hosted.me, hosted.incarnation, new)
        hosted.mail.begin_table()
        peers = hosted.table.peers
        hosted.age = (now, desired.age_s)
        hosted.acknowledge(desired.history_seen)
        gone = [peer for peer in old.peers.values() if peer.live and not _same(peer, peers.get(peer.task))]
        come = [peer for peer in new.tasks if peer.live and not _same(peer, old.peers.get(peer.task))]
        fell_back = any(peer.task == new.root for peer in come)
        if old.root_since != hosted.table.root_since:
            hosted.rewinds, hosted.undone_seen = 0, None
        if fell_back or (old.above != hosted.table.above and not hosted.table.mine(new.root)):
            hosted.root_saved = -1  # unknown until the root, or who stands above now, tells of a safe Save again
        self._give_up(gone)
        for peer in come:
            if peer.task in old.peers and (old.peers[peer.task].node, old.peers[peer.task].since) == (peer.node, peer.since):
                hosted.endpoint.peer_returned(peer.node)
        self._shut(old)
        for name, task in list(hosted.tasks.items()):
            if not hosted.table.stays(task.peer):
                if task.deferred is not None:
                    self._barrier.flush(now)
                hosted.drop(name)
        hosted.fetches.forget_others(hosted.table)
        self._outbound.withhold(now)
        hosted.stamp(now)
        running = sorted(hosted.tasks)
        for name in running:
            hosted.tasks[name].peer = peers[name]
            if new.tree != old.placement.tree:
                self._tell_tree(name)
        self._tell(running, gone, come)
        for peer in new.tasks:
            if hosted.table.mine(peer.task) and peer.task not in hosted.tasks:
                self._open(now, peer)
        for name in running:
            back_again = any(peer.task == name for peer in come)  # its letters were refused while the table counted it as gone
            self._outbound.resend_kept(now, name, {peer.task for peer in (new.tasks if back_again else come)})
        self._outbound.retry_refused(now)
        for peer in come:
            self._outbound.send_unheard(now, peer)
        self._copy_anew(now, old, fell_back)
        self._listen()
        self.stop(now)
        if (root := hosted.tasks.get(new.root)) is not None:
            self._outbound.hand_in_again(now, root)

    # -- steps of a placement --------------------------------------------------------------

    def _give_up(self, gone: list[Peer]) -> None:
        """Forget letters to instances that are gone; their messages wait for the silent ones among them."""
        hosted, peers = self._hosted, self._hosted.table.peers
        for was in gone:
            hosted.undelivered.silent(was, peers.get(was.task), hosted.mail.give_up(was.node, was.task, was.role))
        hosted.undelivered.forget_moved(peers)
        live = {(peer.node, peer.incarnation) for peer in peers.values() if peer.live}
        for node in sorted({peer.node for peer in gone if (peer.node, peer.incarnation) not in live and peer.node != hosted.me.node}):
            hosted.endpoint.forget_peer(node)

    def _shut(self, old: Table) -> None:
        """Answers to ingress peers that the table no longer names are forgotten."""
        hosted = self._hosted
        hosted.sessions.close_others(hosted.table)
        for name in [name for name in old.placement.ingress if not hosted.table.is_ingress(name)]:
            hosted.mail.give_up(name, name, "")
            if not hosted.table.incarnation(name):
                hosted.endpoint.forget_peer(name)

    def _tell(self, running: list[str], gone: list[Peer], come: list[Peer]) -> None:
        hosted, table = self._hosted, self._hosted.table
        for name in running:
            for peer in gone:
                if peer.task != name:
                    hosted.post(name, Left(peer, peer.task in table.peers and table.peers[peer.task].live, table.view))
            for peer in come:
                if peer.task != name:
                    hosted.post(name, Joined(peer, table.view))

    def _tell_tree(self, name: str) -> None:
        table = self._hosted.table.placement
        if table.tree is not UNSET:
            self._hosted.post(name, Regrouped(table.tree, table.tasks))

    def _copy_anew(self, now: float, old: Table, fell_back: bool) -> None:
        hosted = self._hosted
        for name in hosted.tasks:
            may_be_lost = hosted.copies.unconfirmed(name) and not hosted.copies.is_arriving(name, hosted.table.buddy(name))
            unconfirmed = may_be_lost or (fell_back and name == hosted.table.root)
            moved = old.view > 0 and old.buddy(name) != hosted.table.buddy(name)
            if moved:
                hosted.troubles.pop(name, None)  # of the old buddy
            if (unconfirmed or moved) and (newest := hosted.shelf.newest(name)) is not None:
                self._barrier.replicate(now, newest, anew=True)

    def _listen(self) -> None:
        hosted = self._hosted
        roles = {task.peer.role for task in hosted.tasks.values()} | hosted.table.roles()
        casts = tuple(sorted((role, node) for role in roles for node in hosted.table.casters(role, hosted.program.may_cast)))
        if casts != self._listening:
            self._listening = casts
            hosted.emit(Listen(casts))

    def stop(self, now: float) -> None:
        """End the job with its present model, if the table says so: the root goes back to its newest Save, whose blobs stay, and stops by it."""
        hosted = self._hosted
        root, why = hosted.table.root, hosted.table.placement.stop
        task = hosted.tasks.get(root) if why else None
        if task is None or task.stopping or task.finished or task.collector is not None:
            return
        self._barrier.flush(now)
        writing = task.saving if hosted.program.every_s else []  # the disk may be many rounds behind
        record = writing[-1] if writing else hosted.shelf.newest(root)
        record = record if record is not None and record.label >= 0 else None
        hosted.drop(root)
        machine = hosted.codebook.machine(record) if record is not None else task.machine
        zero = task.zero if record is None else now - record.job_now
        closed = task.closed if record is None else hosted.closed(root, record)
        task = hosted.tasks[root] = OpenTask(task.peer, machine, zero, hosted.next_epoch(), closed, Spool(hosted.refs.blobs))
        task.stopping, task.saving, task.saves_begun = True, writing, len(writing)
        if record is not None:
            task.saved = record.label
            if not writing:
                self._barrier.replicate(now, record)
        none = Finish(why=f"{why}; there was no model yet")
        self._barrier.perform(now, task, [none] if record is None else machine.stop(why, hosted.table.live(), task.job_now(now)))

    # -- a task begins ---------------------------------------------------------------------

    def _open(self, now: float, peer: Peer) -> None:
        """Begin a task here: with a Save from another node if one is to be fetched, otherwise with one of this disk, or from the beginning."""
        hosted = self._hosted
        if source := hosted.fetches.source(hosted.table, peer):
            self.ask(now, peer.task, source)
        else:
            self._reopen(now, peer, hosted.shelf.newest(peer.task))

    def ask(self, now: float, name: str, source: str, after: int = -1) -> None:
        """Ask a node for the newest Save of a task. In lockstep for all above `after`, one after another: the task may have to go back to any."""
        hosted = self._hosted
        hosted.fetches.ask(now, hosted.table, name, source, after if hosted.program.lockstep else None)

    def missing(self, now: float, name: str, node: str, silent: bool = False) -> bool:
        """The node has no Save of the task, or does not answer: ask another, unless one is here. Returns whether the task begins now."""
        hosted = self._hosted
        if not hosted.fetches.failed(name, node, silent):
            return False
        unknown = hosted.table.mine(name) and hosted.shelf.newest(name) is None
        if unknown and (other := hosted.fetches.following(name, hosted.table.buddy(name))):
            self.ask(now, name, other)
            return False
        return self.obtained(now, name)

    def overdue(self, now: float) -> bool:
        """Wait no longer for Saves that do not come. Returns whether a task begins now."""
        begins = False
        for name, node in self._hosted.fetches.timeouts.over(now):
            self._hosted.troubles[name] = f"{node} does not send the latest checkpoint of {name}"
            self._hosted.change(urgent=True)
            begins |= self.missing(now, name, node, silent=True)
        return begins

    def obtained(self, now: float, name: str) -> bool:
        """The Save of a Fetch is on this disk, or does not exist. Returns whether the task begins now."""
        hosted = self._hosted
        if not (hosted.fetches.end(name) and hosted.table.mine(name) and name not in hosted.tasks):
            return False
        peer = hosted.table.peers[name]
        hosted.troubles.pop(name, None)
        hosted.fetches.done(peer)
        self._open(now, peer)
        if (record := hosted.copies.waiting(name)) is not None:
            self._barrier.replicate(now, record, anew=True)
        self.stop(now)
        return True

    def go_back(self, now: float, task: OpenTask) -> None:
        """Perform the Rewind of a task: drop it, and begin again with its newest Save at or below the label, one that is being written included."""
        hosted, name, back = self._hosted, task.peer.task, task.back
        assert back is not None
        hosted.undo(task, back.label)
        record = task.saving[-1] if task.saving else hosted.shelf.newest(name, back.label)
        if record is not None and not task.saving and not hosted.refs.blobs.hold(record.blobs):
            record = None  # a newer Save has just taken its place on the disk
        hosted.drop(name)
        if name == hosted.table.root:
            hosted.root_saved, hosted.rewinds = -1, hosted.rewinds + 1
            hosted.undone_seen = hosted.history_seen if record is None or record.label < hosted.history_seen else None
            hosted.stamp(now)
        self._reopen(now, task.peer, record, task)
        hosted.change(urgent=True)

    def _reopen(self, now: float, peer: Peer, record: Record | None, before: OpenTask | None = None) -> None:
        """Begin a task with this Save, or from the beginning. before: the instance whose Rewind led there; None: after a crash or a move."""
        hosted, epoch, name = self._hosted, self._hosted.next_epoch(), peer.task
        hosted.shelf.cut(name, -1 if record is None else record.label)
        spool, begun = Spool(hosted.refs.blobs), record is not None and record.label >= 0
        if record is not None and begun:
            task = OpenTask(peer, hosted.codebook.machine(record), now - record.job_now, epoch, hosted.closed(name, record), spool)
            task.wake_at = record.wake_at
        else:
            host_then, job_then = hosted.age
            task = OpenTask(peer, hosted.build(peer), host_then - job_then, epoch, hosted.closed(name, None), spool)
        hosted.tasks[name] = task
        if before is not None:
            self._barrier.went_back(task, record, before)
        elif record is not None:
            hosted.shelf.add(record, replica=False)
            task.saved = record.label
            hosted.copies.wait(record)
        if record is None or not begun:
            hosted.post(name, Started(hosted.table.live()))
            self._tell_tree(name)
            hosted.welcome(name)
            return
        pages = [content for page in record.spooled if (content := hosted.refs.blobs.get(page.digest)) is not None]
        for send in [*(send for page in pages for send in hosted.codebook.sends(page)), *hosted.codebook.kept(record)]:
            self._outbound.perform(now, task, send)
        self._barrier.perform(now, task, hosted.codebook.rest(record))
        if task.back is not None:
            self.go_back(now, task)
            return
        hosted.post(name, Rewound(record.label, hosted.table.live(), before.back.why if before and before.back else ""))
        self._tell_tree(name)
        hosted.count("restored_total")
        hosted.welcome(name)


def _same(old: Peer, new: Peer | None) -> bool:
    """Whether both entries are the same instance of the task."""
    return new is not None and (new.node, new.incarnation, new.since) == (old.node, old.incarnation, old.since) and new.live == old.live
