"""Applies the coordinator's placement tables to a host: starts, stops and restores tasks, and tells them of others.

An *instance* is a task on one worker process (numbered by `incarnation`) since one placement (the view `since`). A task
is *silent* if the table lists it as not live but has not moved it.

`PlacementHandler.apply_placement` takes these steps, whose order matters:

1. Find the instances that have departed or joined. If the root has joined, its safe label is unknown again.
2. Abandon the messages to departed instances and removed ingress peers (clients). Messages to a silent task are
   buffered, and a node that has returned is asked what it has received.
3. Drop the tasks that no longer belong here, and the messages with data rows whose owners have withdrawn their consent.
   This precedes step 4, or those messages would be offered under the new view.
4. Stamp outgoing messages with the new view.
5. Give the running tasks `TreeChanged` if the aggregation tree is new, then every `Left`, then every `Joined`. This
   precedes step 7, so that a message from a new instance never arrives before its `Joined`.
6. Start the tasks that are new here, from a local checkpoint, from another node's, or from scratch.
7. Resend spooled messages to new instances, refused messages, and the messages that silent tasks missed.
8. Replicate the newest checkpoints again if their replicas are neither confirmed nor arriving, or if the replica holder
   has changed.
9. Subscribe to the broadcasts for this node's roles, end the job if the table says so, and resubmit a lost result.

The host then handles the messages that were waiting for this view (see `host.inbound`).
"""

from __future__ import annotations

from msgspec import UNSET

from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.checkpoints.spool import Spool
from fog_common.runtime.effects import SubscribeBroadcasts
from fog_common.runtime.host.barrier import CheckpointBarrier
from fog_common.runtime.host.outbound import OutboundRouter, instance_id
from fog_common.runtime.host.state import HostState
from fog_common.runtime.host.task import RunningTask
from fog_common.runtime.machine import Finish, Joined, Left, Machine, Peer, Restored, Started, TreeChanged
from fog_common.runtime.placement_table import PlacementTable
from fog_common.wire.control.messages import DesiredJob


class PlacementHandler:
    """Starts and stops the task instances of a host, for a new table, a finished fetch or a rollback."""

    def __init__(self, host_state: HostState, outbound: OutboundRouter, barrier: CheckpointBarrier) -> None:
        self._host_state = host_state
        self._outbound = outbound
        self._barrier = barrier
        self._subscriptions: tuple[tuple[str, str], ...] = ()

    def apply_placement(self, now: float, desired: DesiredJob) -> None:
        """Apply a table with a newer view. The module docstring explains the numbered steps."""
        host_state = self._host_state
        placement = desired.placement
        old_table = host_state.table
        table = host_state.table = PlacementTable(host_state.me, host_state.incarnation, placement)
        host_state.outbox.on_new_table()
        host_state.replication.pacing.set_holder(table.replica_holder(placement.root))
        peers = table.peers
        host_state.clock_anchor = (now, desired.age_s)  # the same moment on the host's clock and on the job's
        host_state.acknowledge_rounds(desired.stored_rounds)  # the root may forget those the coordinator has stored

        # 1. Compare the tables.
        departed = [
            peer for peer in old_table.peers.values() if peer.live and not _same_instance(peer, peers.get(peer.task))
        ]
        joined = [
            peer for peer in placement.tasks if peer.live and not _same_instance(peer, old_table.peers.get(peer.task))
        ]
        root_restarted = any(peer.task == placement.root for peer in joined)
        if old_table.root_since != table.root_since:  # the root has been placed anew
            host_state.rollbacks = 0
            host_state.acked_round_at_rollback = None
        # The upstream nodes, those of the root and of the local tasks' parents, announce which checkpoint is safe.
        if root_restarted or (old_table.upstream_nodes != table.upstream_nodes and not table.is_local(placement.root)):
            host_state.root_safe_label = -1  # unknown until the root or the new parent announces a safe checkpoint

        # 2. Abandon messages to those that are gone.
        self._abandon_messages(departed)
        for peer in joined:
            old_peer = old_table.peers.get(peer.task)
            if old_peer is not None and (old_peer.node, old_peer.since) == (peer.node, peer.since):
                host_state.endpoint.peer_returned(peer.node)
        self._close_removed_ingress(old_table)

        # 3 and 4. Drop what must not continue under the new view, then switch to it.
        for name, task in list(host_state.tasks.items()):
            if not table.keeps_running(task.peer):
                if task.deferred_checkpoint is not None:
                    self._barrier.flush(now)  # writes the checkpoint that was waiting for its turn
                host_state.drop_task(name)
        host_state.fetches.forget_moved_tasks(table)
        self._outbound.cancel_forbidden_rows(now)
        host_state.update_endpoint_header(now)

        # 5 and 6. Inform the running tasks, then start the new ones.
        running = sorted(host_state.tasks)
        for name in running:
            host_state.tasks[name].peer = peers[name]
            if placement.tree != old_table.placement.tree:
                self._post_tree_changed(name)
        for name in running:
            for peer in departed:
                if peer.task != name:
                    is_replaced = peer.task in peers and peers[peer.task].live
                    host_state.post(name, Left(peer, is_replaced, table.view))
            for peer in joined:
                if peer.task != name:
                    host_state.post(name, Joined(peer, table.view))
        for peer in placement.tasks:
            if table.is_local(peer.task) and peer.task not in host_state.tasks:
                self._open_task(now, peer)

        # 7. Resend messages.
        for name in running:
            # The messages of a task that has returned were refused while the table counted it as gone.
            has_returned = any(peer.task == name for peer in joined)
            receivers = placement.tasks if has_returned else joined
            self._outbound.resend_spooled(now, name, {peer.task for peer in receivers})
        self._outbound.retry_refused(now)
        for peer in joined if old_table.view else ():
            self._outbound.send_undelivered(now, peer)

        # 8 and 9. Bring replicas, subscriptions and the job's end up to date.
        self._resend_replicas(now, old_table, root_restarted)
        self._update_subscriptions()
        self.stop_if_requested(now)
        if (root := host_state.root_task) is not None:
            self._outbound.resubmit_result(now, root)

    # -- steps of a placement --------------------------------------------------------------

    def _abandon_messages(self, departed: list[Peer]) -> None:
        """Stop sending to departed instances, and buffer the messages of those that are merely silent."""
        host_state = self._host_state
        peers = host_state.table.peers
        for old_peer in departed:
            unacked = host_state.outbox.abandon_messages_to(old_peer.node, old_peer.task, old_peer.role)
            host_state.undelivered.on_task_silent(old_peer, peers.get(old_peer.task), unacked)
        host_state.undelivered.forget_moved(peers)
        live_workers = {(peer.node, peer.incarnation) for peer in peers.values() if peer.live} if departed else set()
        lost_nodes = {peer.node for peer in departed if (peer.node, peer.incarnation) not in live_workers}
        for node in sorted(lost_nodes - {host_state.me.node}):
            host_state.endpoint.forget_peer(node)

    def _close_removed_ingress(self, old_table: PlacementTable) -> None:
        """End the sessions of ingress peers that the table no longer lists, and forget the replies to them."""
        host_state = self._host_state
        host_state.sessions.close_unlisted(host_state.table)
        for name in [name for name in old_table.placement.ingress if not host_state.table.is_ingress(name)]:
            host_state.outbox.abandon_messages_to(node=name, task=name, role="")
            if not host_state.table.incarnation(name):  # no live worker of the job runs on a node of that name
                host_state.endpoint.forget_peer(name)

    def _post_tree_changed(self, name: str) -> None:
        placement = self._host_state.table.placement
        if placement.tree is not UNSET:
            self._host_state.post(name, TreeChanged(placement.tree, placement.tasks))

    def _resend_replicas(self, now: float, old_table: PlacementTable, root_restarted: bool) -> None:
        host_state = self._host_state
        replication = host_state.replication
        for name in host_state.tasks:
            holder = host_state.table.replica_holder(name)
            may_be_lost = replication.has_unconfirmed(name) and not replication.is_arriving(name, holder)
            unconfirmed = may_be_lost or (root_restarted and name == host_state.table.root)
            holder_changed = old_table.view > 0 and old_table.replica_holder(name) != holder
            if holder_changed:
                host_state.problems.pop(name, None)  # the reported problem concerned the previous holder
            if (unconfirmed or holder_changed) and (newest := host_state.checkpoint_index.newest(name)) is not None:
                self._barrier.replicate(now, newest, resend=True)

    def _update_subscriptions(self) -> None:
        host_state = self._host_state
        roles = {task.peer.role for task in host_state.tasks.values()} | host_state.table.local_roles()
        broadcasts = tuple(
            sorted(
                (role, node)
                for role in roles
                for node in host_state.table.broadcaster_nodes(role, host_state.program.may_broadcast)
            )
        )
        if broadcasts != self._subscriptions:
            self._subscriptions = broadcasts
            host_state.emit(SubscribeBroadcasts(broadcasts))

    def stop_if_requested(self, now: float) -> None:
        """End the job with its current model if the table says so.

        The root goes back to its newest checkpoint, whose blobs are retained, and `Machine.stop` is called on that
        state.
        """
        host_state = self._host_state
        root = host_state.table.root
        reason = host_state.table.placement.stop
        task = host_state.tasks.get(root) if reason else None
        # A root with a `collector` has finished training, and is collecting the nodes' personalised models.
        if task is None or task.stopping or task.finished or task.collector is not None:
            return
        self._barrier.flush(now)
        # With a minimum interval between writes, the disk may be many rounds behind, so a pending write counts too.
        pending_writes = task.pending_writes if host_state.program.checkpoint_interval_s else []
        record = pending_writes[-1] if pending_writes else host_state.checkpoint_index.newest(root)
        if record is not None and record.label < 0:  # it only marks a rollback to the start, and has no state
            record = None
        host_state.drop_task(root)
        if record is None:
            spool = Spool(host_state.refs.blobs)
            task = RunningTask(
                task.peer, task.machine, task.time_origin, host_state.next_epoch(), task.closed_rounds, spool
            )
        else:
            task = self._new_instance(now, task.peer, record)
        host_state.tasks[root] = task
        task.stopping = True
        task.pending_writes = pending_writes
        task.writes_begun = len(pending_writes)
        if record is None:
            self._barrier.perform(now, task, [Finish(why=f"{reason}; there was no model yet")])
        else:
            task.checkpoint_label = record.label
            if not pending_writes:
                self._barrier.replicate(now, record)
            self._barrier.perform(
                now, task, task.machine.stop(reason, host_state.table.live_peers(), task.job_now(now))
            )

    # -- starting a task -------------------------------------------------------------------

    def _open_task(self, now: float, peer: Peer) -> None:
        """Start a task from this disk or from scratch, unless its checkpoint must be fetched first."""
        host_state = self._host_state
        if source := host_state.fetches.source(host_state.table, peer):
            self.fetch_checkpoint(now, peer.task, source)
        else:
            self._restore_task(now, peer, host_state.checkpoint_index.newest(peer.task))

    def fetch_checkpoint(self, now: float, name: str, source: str, after: int = -1) -> None:
        """Ask a node for the newest checkpoint of a task.

        A lockstep method, whose tasks must all resume from the same label, may have to go back to any checkpoint. It
        therefore fetches all those above `after`, one at a time.
        """
        host_state = self._host_state
        host_state.fetches.fetch(now, host_state.table, name, source, after if host_state.program.lockstep else None)

    def on_fetch_failed(self, now: float, name: str, node: str, timed_out: bool = False) -> bool:
        """Handle a node that has no checkpoint of the task or does not answer. Return whether the task starts now.

        The next node is asked, unless this disk has a checkpoint.
        """
        host_state = self._host_state
        if not host_state.fetches.record_failure(name, node, timed_out):
            return False
        lacks_checkpoint = host_state.table.is_local(name) and host_state.checkpoint_index.newest(name) is None
        if lacks_checkpoint and (source := host_state.fetches.next_source(name, host_state.table.replica_holder(name))):
            self.fetch_checkpoint(now, name, source)
            return False
        return self.on_fetch_finished(now, name)

    def expire_fetches(self, now: float) -> bool:
        """Give up on the fetches that have timed out. Return whether a task starts now."""
        task_started = False
        for name, node in self._host_state.fetches.timeouts.take_expired(now):
            self._host_state.report_problem(name, f"{node} does not send the latest checkpoint of {name}")
            task_started |= self.on_fetch_failed(now, name, node, timed_out=True)
        return task_started

    def on_fetch_finished(self, now: float, name: str) -> bool:
        """Start a task whose checkpoint has been fetched or does not exist. Return whether it has started."""
        host_state = self._host_state
        if not (host_state.fetches.end(name) and host_state.table.is_local(name) and name not in host_state.tasks):
            return False
        peer = host_state.table.peers[name]
        host_state.problems.pop(name, None)
        host_state.fetches.mark_done(peer)
        self._open_task(now, peer)
        if (record := host_state.replication.waiting_record(name)) is not None:
            self._barrier.replicate(now, record, resend=True)
        self.stop_if_requested(now)
        return True

    def roll_back(self, now: float, task: RunningTask) -> None:
        """Perform a task's `RollBack` by replacing its instance.

        The new instance starts from the newest checkpoint at or below the label, even one that is still being written.
        """
        host_state = self._host_state
        name = task.peer.task
        rollback = task.pending_rollback
        assert rollback is not None
        host_state.undo_writes(task, rollback.label)
        record: CheckpointRecord | None
        if task.pending_writes:
            record = task.pending_writes[-1]
        else:
            record = host_state.checkpoint_index.newest(name, rollback.label)
            if record is not None and not host_state.refs.blobs.pin(record.blobs):
                record = None  # a newer checkpoint has just taken its place on the disk
        host_state.drop_task(name)
        if name == host_state.table.root:
            host_state.root_safe_label = -1
            host_state.rollbacks += 1
            # `acked_round` is the last round that the coordinator has stored. If the root goes back before it, that
            # number says nothing about the rounds that are then closed again.
            undoes_acked_rounds = record is None or record.label < host_state.acked_round
            host_state.acked_round_at_rollback = host_state.acked_round if undoes_acked_rounds else None
            host_state.update_endpoint_header(now)
        self._restore_task(now, task.peer, record, task)
        if task.stopping:
            self.stop_if_requested(now)
        host_state.mark_report_changed(urgent=True)

    def _new_instance(self, now: float, peer: Peer, record: CheckpointRecord | None) -> RunningTask:
        """Return an instance with the state in the checkpoint, or with the initial one."""
        host_state = self._host_state
        if record is None:
            machine, (host_time, job_time) = host_state.build_machine(peer), host_state.clock_anchor
        else:
            machine, host_time, job_time = host_state.codec.decode_machine(record), now, record.job_now
        rounds, spool = host_state.load_closed_rounds(peer.task, record), Spool(host_state.refs.blobs)
        return RunningTask(peer, machine, host_time - job_time, host_state.next_epoch(), rounds, spool)

    def _restore_task(
        self, now: float, peer: Peer, record: CheckpointRecord | None, previous: RunningTask | None = None
    ) -> None:
        """Start a task from this checkpoint, or from scratch if there is none.

        `previous` is the instance that has rolled back. It is None at the first start, and after a crash or a move.
        """
        host_state = self._host_state
        name = peer.task
        host_state.checkpoint_index.drop_above(name, -1 if record is None else record.label)
        resumed = record if record is not None and record.label >= 0 else None
        task = self._new_instance(now, peer, resumed)
        if resumed is not None:
            task.wake_at = resumed.wake_at
            if type(task.machine).on_job_changed is not Machine.on_job_changed:
                task.machine.on_job_changed(host_state.build_machine(peer))
        host_state.tasks[name] = task
        if previous is not None:
            self._barrier.on_rolled_back(task, record, previous)
        elif record is not None:
            host_state.checkpoint_index.add(record, replica=False)
            task.checkpoint_label = record.label
            host_state.replication.enqueue(record)
        rollback_reason = previous.pending_rollback.why if previous and previous.pending_rollback else ""
        if resumed is None:
            host_state.post(name, Started(host_state.table.live_peers(), rollback_reason))
            self._post_tree_changed(name)
            host_state.post_early_events(name)  # what other local tasks sent before this one had started
            return
        # Send the spooled messages again. The older ones are stored in pages, which are blobs beside the record.
        pages = [host_state.refs.blobs.get(page.digest) for page in resumed.spool_pages]
        paged_sends = [send for page in pages if page is not None for send in host_state.codec.decode_sends(page)]
        for send in paged_sends + host_state.codec.decode_spool(resumed):
            self._outbound.perform(now, task, send)
        self._barrier.perform(now, task, host_state.codec.decode_pending_commands(resumed))
        if task.pending_rollback is not None:
            self.roll_back(now, task)
            return
        host_state.post(name, Restored(resumed.label, host_state.table.live_peers(), rollback_reason))
        self._post_tree_changed(name)
        host_state.count("restored_total")
        host_state.post_early_events(name)


def _same_instance(old_peer: Peer, new_peer: Peer | None) -> bool:
    """Whether both entries describe the same instance of the task, and agree on whether it is live."""
    return new_peer is not None and instance_id(new_peer) == instance_id(old_peer) and new_peer.live == old_peer.live
