"""Reports how much each node has contributed to a federated job's model, for the job's status.

The round history credits a *gain*, an improvement of the job's metric, to each *slot* (one node's numbered part of the
training data). The job's `roster` lists the node of each slot. In a *pooled* round only the gain of a whole cluster of
nodes was measured, and its members share it.
"""

from __future__ import annotations

from msgspec import UNSET, UnsetType

from fog_common.wire.api.contributions import ContributionReport, NodeContribution
from fog_coordinator.api.usage import usage_by_node
from fog_coordinator.core import Core
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_learning.features.contributions import contribution_metric


def contribution_report(core: Core, entry: JobEntry) -> ContributionReport | UnsetType:
    """Return the report, or UNSET unless the job asks for one. A slot's gain goes to the node that holds it now.

    `entry` holds the job, its history and its job file, both as a dict (`job.spec`) and parsed (`entry.file`). There,
    `valuation` is the section `contributions`, and its `by` names the rule that divides a round's gain among the nodes.
    """
    job = entry.job
    if "contributions" not in job.spec or (section := entry.file.valuation) is None:
        return UNSET
    # For each of a node's slots: its total gain, its measured rounds, and how many of those were pooled.
    gains_by_node: dict[str, list[tuple[float, int, int]]] = {}
    if entry.history.gains:
        for slot, node in enumerate(job.roster):
            gains_by_node.setdefault(node, []).append(entry.history.gains.get(slot, (0.0, 0, 0)))
    gains = {node: sum(gain for gain, _, _ in slot_gains) for node, slot_gains in gains_by_node.items()}
    usage = usage_by_node(core, job)
    total_gain = sum(max(0.0, gain) for gain in gains.values())
    nodes = tuple(
        NodeContribution(
            node=node,
            gain=gains[node],
            share=gains[node] / total_gain if total_gain > 1e-30 else None,  # a tinier total counts as zero
            rounds=max(rounds for _, rounds, _ in gains_by_node[node]),
            pooled_rounds=max(pooled for _, _, pooled in gains_by_node[node]),
            sent_bytes=usage[node].sent_bytes if node in usage else 0,
            received_bytes=usage[node].received_bytes if node in usage else 0,
            joules=job.node_joules.get(node),
        )
        for node in sorted(gains_by_node, key=lambda node: (-gains[node], node))
    )
    return ContributionReport(by=section.by, metric=contribution_metric(entry.file).title, nodes=nodes)
