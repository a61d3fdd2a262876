"""Works out between which nodes of a job rows of training data may be sent, in methods that offload samples.

A node's terms are its policy for sharing and receiving rows; the rules are in `fog_common.wire.data.consent`. This
module does no I/O.
"""

from __future__ import annotations

from typing import Final

import msgspec

from fog_common.grouping import grouped
from fog_common.wire.api.plans import RowMoveRefusal
from fog_common.wire.data.consent import RowTerms, SharingNode, row_refusal
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.job.sections import Privacy

MAX_NAMED_RECEIVERS: Final = 20


def row_terms(job: Job, node_table: NodeTable) -> dict[str, RowTerms]:
    """Return the terms of each of the job's nodes that has any, or {} if the job moves no rows.

    `job.shared_dataset` names the data set whose rows may move, and is empty if there is none.
    """
    if not job.shared_dataset:
        return {}
    terms_by_node: dict[str, RowTerms] = {}
    for name in dict.fromkeys(assignment.node for assignment in job.assignments):
        node = node_table.get(name)
        if node is None:
            # The coordinator may have recovered the job from other nodes before this one has reported.
            terms = job.row_terms.get(name, RowTerms())
        else:
            may_see_samples = not node.missing_rights(["see_samples"])
            terms = node.profile.rows.for_dataset(job.shared_dataset).to_sharing_terms(may_see_samples)
        if terms != RowTerms():
            terms_by_node[name] = terms
    return terms_by_node


def row_move_refusals(job: Job, node_table: NodeTable) -> tuple[RowMoveRefusal, ...]:
    """Return the pairs of nodes between which rows may not be sent, grouped by sender and reason (the field `why`).

    Senders are the data nodes. Receivers are the data nodes and the nodes with a task that receives other nodes' rows.
    """
    sharing = msgspec.convert(job.spec.get("privacy", {}), Privacy).share_samples
    terms = row_terms(job, node_table)
    # True allows all nodes. The setting can also be False, a scope such as `site`, or a list of nodes.
    if not job.shared_dataset or (sharing is True and not terms):
        return ()
    nodes = {
        assignment.node: SharingNode(assignment.node, assignment.site, terms.get(assignment.node, RowTerms()))
        for assignment in job.assignments
    }
    data_nodes = dict.fromkeys(assignment.node for assignment in job.assignments if assignment.slot >= 0)
    receivers = dict.fromkeys(
        assignment.node
        for assignment in job.assignments
        if assignment.slot >= 0 or assignment.role in job.sample_receiving_roles
    )
    refused_receivers = grouped(
        ((sender, reason), receiver)
        for sender in data_nodes
        for receiver in receivers
        if (reason := row_refusal(sharing, nodes[sender], nodes[receiver]))
    )
    return tuple(
        RowMoveRefusal(sender=sender, receivers=tuple(names[:MAX_NAMED_RECEIVERS]), count=len(names), why=reason)
        for (sender, reason), names in refused_receivers.items()
    )
