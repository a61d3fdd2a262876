"""What a job has put on the links of its nodes, and what is on its way. Pure; changes nothing."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET, UnsetType

from fog_common.wire.api.jobs import LinkBytes, TransferShown
from fog_common.wire.api.states import PLACED
from fog_common.wire.control.link_report import DOWNLOADED, LINK_RECEIVED, LINK_SENT
from fog_common.wire.text import printable
from fog_common.wire.types import LARGEST
from fog_coordinator.core import Core
from fog_coordinator.state.jobs.job import Job

MAX_SHOWN: Final = 20


def link_bytes(core: Core, job: Job) -> LinkBytes | UnsetType:
    """Return UNSET until a node has reported a count."""
    tally = core.book[job.id].tally
    if LINK_SENT not in tally.sums and DOWNLOADED not in tally.sums:
        return UNSET
    counts = {name: int(min(tally.sums[name], LARGEST)) for name in (LINK_SENT, LINK_RECEIVED, DOWNLOADED) if name in tally.sums}
    unreported = sum(sent_bytes > 0 and tally.of(node, LINK_SENT) is None for node, sent_bytes in job.metering.by_node.items())
    return LinkBytes(
        sent=counts.get(LINK_SENT), received=counts.get(LINK_RECEIVED), downloaded=counts.get(DOWNLOADED, 0), nodes_unreported=unreported
    )


def transfers(core: Core, job: Job) -> tuple[TransferShown, ...]:
    """Return the transfers with the most bytes left. If both ends report one, the newer report counts."""
    if job.state not in PLACED:
        return ()
    nodes = [node for node in map(core.registry.get, sorted(job.participants())) if node and node.online and node.link and node.link.transfers]
    found: dict[tuple[str, str], TransferShown] = {}
    for node in sorted(nodes, key=lambda node: node.reported_at):
        for each in node.link.transfers if node.link else ():
            if each.job == job.id:
                sender, receiver = (node.node, printable(each.peer)) if each.sending else (printable(each.peer), node.node)
                found[sender, receiver] = TransferShown(
                    sender=sender, receiver=receiver, done_bytes=each.done_bytes, size_bytes=each.size_bytes, left_s=each.left_s
                )
    return tuple(sorted(found.values(), key=lambda each: each.done_bytes - each.size_bytes)[:MAX_SHOWN])
