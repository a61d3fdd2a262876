"""The sweep of a host: all places that may still need a value or its bytes."""

from __future__ import annotations

from typing import Any

from fog_common.buffers import is_large
from fog_common.runtime.checkpoints.record import Record
from fog_common.runtime.host.state import HostState
from fog_common.runtime.machine import Blob, Delivered, Handle
from fog_common.runtime.ref_traversal import refs_in


def page_out(hosted: HostState, record: Record) -> None:
    """A checkpoint is durable: its large blobs are read from the disk from now on."""
    for blob in record.blobs:
        if is_large(blob.size):
            ops = [compute for task in hosted.tasks.values() for compute in task.computing.values()]
            hosted.refs.page_out(blob, {(compute.task, handle.name) for compute in ops for handle in compute.into.values()})


def sweep(hosted: HostState) -> None:
    """Drop unreachable values and bytes."""
    handles: set[tuple[str, str]] = set()
    digests: set[str] = {*hosted.endpoint.digests(), *hosted.mail.digests(), *hosted.recent.digests()}
    for name, task in hosted.tasks.items():
        digests |= {page.digest for page in (*task.closed.pages, *task.kept.pages)}
        if task.deferred is not None:
            digests |= task.deferred.digests()
        parts: list[Any] = [
            task.machine,
            task.kept.recent,
            task.result,
            task.given,
            task.collector,
            task.giver,
            [command for _, command in task.held],
        ]
        parts.append(hosted.undelivered.of(name))
        parts += [[compute.refs, compute.into] for compute in task.computing.values()]
        for ref in refs_in(parts):
            if isinstance(ref, Handle):
                handles.add((name, ref.name))
            else:
                digests.add(ref.digest)
    for ref in refs_in([event.message for events in hosted.early.values() for event in events if isinstance(event, Delivered)]):
        if isinstance(ref, Blob):
            digests.add(ref.digest)
    for letter in [*hosted.parked, *hosted.replica_letters.values()]:
        digests |= {meta.digest for meta in letter.content.blobs}
    for saving in [record.digests() for record in (*hosted.persisting, *hosted.undone)]:
        digests |= saving
    hosted.foreseen = {task: named for task, named in hosted.foreseen.items() if hosted.table.keeps(task)}
    digests.update(*hosted.foreseen.values())
    hosted.refs.sweep(handles, digests, len(hosted.table.peers))
