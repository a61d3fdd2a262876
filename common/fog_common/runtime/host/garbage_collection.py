"""Frees the tensors that a host (the runtime of one job on one node) no longer needs, by mark and sweep.

Every place in the host that can hold a ref must be listed in `collect_garbage`.
"""

from __future__ import annotations

from typing import Any

from fog_common.buffers import is_large
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.host.state import HostState
from fog_common.runtime.machine import Blob, Delivered, Handle
from fog_common.runtime.ref_traversal import refs_in


def page_out(host_state: HostState, record: CheckpointRecord) -> None:
    """Free the memory of a durable checkpoint's large blobs, which are read from the disk from now on."""
    for blob in record.blobs:
        if is_large(blob.size):
            # Spare the values that running ops write their outputs into.
            running_ops = [compute for task in host_state.tasks.values() for compute in task.running_ops.values()]
            busy = {(compute.task, handle.name) for compute in running_ops for handle in compute.into.values()}
            host_state.refs.page_out(blob, busy)


def collect_garbage(host_state: HostState) -> None:
    """Drop the values and blobs that no task, message or pending checkpoint refers to."""
    handles: set[tuple[str, str]] = set()
    # The blobs of unfinished transfers, of refused messages that will be retried, and of each recent sender's last
    # large message.
    digests: set[str] = {
        *host_state.endpoint.digests(),
        *host_state.outbox.digests(),
        *host_state.recent_blobs.digests(),
    }
    for name, task in host_state.tasks.items():
        # Pages are blobs with a task's older completed rounds, or older messages of its spool (resend queue).
        digests |= {page.digest for page in (*task.closed_rounds.pages, *task.spool.pages)}
        if task.deferred_checkpoint is not None:
            digests |= task.deferred_checkpoint.digests()
        ref_holders: list[Any] = [
            task.machine,
            task.spool.recent,
            task.pending_result,
            task.submitted_result,
            task.collector,  # in the root task, gathers the nodes' personalised models
            task.model_provider,  # hands this task's personalised model to that collector
            [command for _, command in task.held_commands],
            host_state.undelivered.sent_by(name),
        ]
        ref_holders += [[compute.refs, compute.into] for compute in task.running_ops.values()]
        for ref in refs_in(ref_holders):
            if isinstance(ref, Handle):
                handles.add((name, ref.name))
            else:
                digests.add(ref.digest)
    # Messages from local tasks to tasks that have not started yet.
    early_events = [event for events in host_state.early_events.values() for event in events]
    for ref in refs_in([event.message for event in early_events if isinstance(event, Delivered)]):
        if isinstance(ref, Blob):
            digests.add(ref.digest)
    # Received messages that cannot be handled yet, and those whose checkpoint replica is being written.
    for message in [*host_state.parked, *host_state.replica_messages.values()]:
        digests |= {meta.digest for meta in message.content.blobs}
    # Checkpoints that are being written, even if a rollback has undone them.
    for record in (*host_state.persisting, *host_state.undone_writes):
        digests |= record.digests()
    # Blobs that the next replica from another node will probably refer to, so that it need not send them again.
    host_state.expected_replica_blobs = {
        task: expected_digests
        for task, expected_digests in host_state.expected_replica_blobs.items()
        if host_state.table.holds_replicas_of(task)
    }
    digests.update(*host_state.expected_replica_blobs.values())
    # The number of the job's tasks only affects when the next collection is due.
    host_state.refs.drop_unreachable(handles, digests, len(host_state.table.peers))
