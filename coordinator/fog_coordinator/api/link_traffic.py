"""Reports the bytes that a job has moved over its nodes' network links, and its transfers in progress.

The coordinator shows both in the job's status. The values come from the nodes' heartbeats, so counts are capped and
names are made printable. A job is *placed* while it occupies nodes.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET, UnsetType

from fog_common.wire.api.jobs import LinkBytes, TransferInfo
from fog_common.wire.api.states import PLACED_STATES
from fog_common.wire.control.link_report import DOWNLOADED_COUNTER, LINK_RECEIVED_COUNTER, LINK_SENT_COUNTER
from fog_common.wire.text import printable
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_coordinator.core import Core
from fog_coordinator.state.jobs.job import Job

MAX_LISTED_TRANSFERS: Final = 20


def link_bytes(core: Core, job: Job) -> LinkBytes | UnsetType:
    """Return the job's bytes on the links, or UNSET until a node has reported a count.

    `downloaded` counts the job's files that the nodes have fetched.
    """
    worker_counters = core.job_table[job.id].worker_counters
    counts = {
        name: int(min(worker_counters.sums[name], MAX_SAFE_INTEGER))
        for name in (LINK_SENT_COUNTER, LINK_RECEIVED_COUNTER, DOWNLOADED_COUNTER)
        if name in worker_counters.sums
    }
    if LINK_SENT_COUNTER not in counts and DOWNLOADED_COUNTER not in counts:
        return UNSET
    # Count the nodes that have sent payload for the job (`job.traffic`), but report no count for their link.
    unreported = sum(
        sent_bytes > 0 and worker_counters.node_total(node, LINK_SENT_COUNTER) is None
        for node, sent_bytes in job.traffic.by_node.items()
    )
    return LinkBytes(
        sent=counts.get(LINK_SENT_COUNTER),
        received=counts.get(LINK_RECEIVED_COUNTER),
        downloaded=counts.get(DOWNLOADED_COUNTER, 0),
        nodes_unreported=unreported,
    )


def transfers(core: Core, job: Job) -> tuple[TransferInfo, ...]:
    """Return the transfers with the most bytes left. If both ends report one, the newer report counts."""
    if job.state not in PLACED_STATES:
        return ()
    # `node.link` is the node's latest report on its network link.
    nodes = [node for node in map(core.node_table.get, sorted(job.participants())) if node and node.online]
    by_pair: dict[tuple[str, str], TransferInfo] = {}
    for node in sorted(nodes, key=lambda node: node.last_heartbeat_at):
        for transfer in node.link.transfers if node.link else ():
            if transfer.job == job.id:
                peer = printable(transfer.peer)
                sender, receiver = (node.node, peer) if transfer.sending else (peer, node.node)
                by_pair[sender, receiver] = TransferInfo(
                    sender=sender,
                    receiver=receiver,
                    done_bytes=transfer.done_bytes,
                    size_bytes=transfer.size_bytes,
                    left_s=transfer.left_s,
                )
    most_left_first = sorted(by_pair.values(), key=lambda transfer: transfer.done_bytes - transfer.size_bytes)
    return tuple(most_left_first[:MAX_LISTED_TRANSFERS])
