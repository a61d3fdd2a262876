"""Reports on jobs whose training rows arrive over time, and may be trained locally, sent to a neighbour or discarded.

That is network-aware learning (Tu et al. 2020). Before the job, this module gives operators the node profiles from
which the movement is planned. Afterwards, it reads what happened from the rounds' metrics (`numbers`). A *flow* is the
rows that one node has sent to another. The metrics name a node by its slot, which is negative in the assignment of a
task without data.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from math import prod
from typing import Final

from fog_common.errors import ConfigError
from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.row_movement import RowCosts, RowFlow, RowMovementReport, RowNodeProfile
from fog_common.wire.data.consent import RowTerms, SharingNode
from fog_common.wire.facts import NodeLink
from fog_coordinator.placement.row_consent import row_terms
from fog_coordinator.planning import planner
from fog_coordinator.planning.training_cost import compute_s
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.core.costs.demands import ELEMENTWISE_FLOPS_PER_PARAMETER, TRAINING_STEP_COST, Phase, value_bytes
from fog_learning.core.evaluation.evaluation_sums import is_number_in_range
from fog_learning.data.known import known_value_bytes
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.sections import JobFile
from fog_learning.protocols.offload.movement.costs import (
    COST_COMPONENTS,
    MEASURED_COST_PREFIX,
    PLANNED_COST_PREFIX,
    flows_by_pair,
)

MAX_FLOWS: Final = 100
"""The number of flows in a reply. The largest are kept."""
GUESSED_FIELD_NAMES: Final = {"everything": "everything", "flops": "speed", "bytes_s": "link"}
"""The display names of the node properties that decide where rows go, for those that had to be guessed.

`everything` stands for a node of which nothing was measured.
"""


def row_node_profiles(job: Job, file: JobFile, node_table: NodeTable) -> tuple[RowNodeProfile, ...]:
    """Return the profiles of the nodes with data, in slot order, or none if the model's costs are unknown.

    A node's `terms` are its restrictions on sending and receiving rows, and `row_s` is its time to train on one row.
    """
    try:
        spec = planner.model_spec_of(file)
    except ConfigError:
        return ()
    if not spec.blocks:
        return ()
    batch_size = file.train.batch_size
    terms = row_terms(job, node_table)
    profiles = []
    # The FLOPs of one training step: the forward and backward pass of a batch, plus the optimiser's work for each
    # parameter. A Phase is an amount of work, and its first argument, the kind of task that does it, is not needed.
    training_step = Phase(
        "", TRAINING_STEP_COST * spec.flops * batch_size + ELEMENTWISE_FLOPS_PER_PARAMETER * spec.parameters
    )
    bytes_per_value = known_value_bytes(file.data.name) or value_bytes(file)
    for assignment in job.by_slot.values():
        node = node_table.get(assignment.node)
        # A node's `facts` are its measured speed and link. Without them, `effective_facts` gives defaults.
        node_profile = NodeProfile(assignment.node, node.facts if node else None)
        profiles.append(
            RowNodeProfile(
                sharer=SharingNode(assignment.node, assignment.site, terms.get(assignment.node, RowTerms())),
                row_s=compute_s(training_step, node_profile) / batch_size,
                row_bytes=float(prod(spec.input_shape) * bytes_per_value),
                link=NodeLink.of(node_profile.effective_facts),
                guessed=tuple(
                    GUESSED_FIELD_NAMES[name] for name in node_profile.unmeasured_fields if name in GUESSED_FIELD_NAMES
                ),
            )
        )
    return tuple(profiles)


def row_movement_report(job: Job, records: Sequence[RoundRecord]) -> RowMovementReport | None:
    """Return what became of the rows, or None if the job's rounds do not report it.

    Negative or absurdly large values count as 0. The report's `planned` and `measured_since` both cover the rounds from
    `since` on, so that they can be compared.
    """
    reporting_records = [record for record in records if MEASURED_COST_PREFIX + COST_COMPONENTS[0] in record.numbers]
    if not reporting_records:
        return None
    tasks = job.by_slot
    flows = Counter[tuple[str, str]]()
    for record in reporting_records:
        for (sender, receiver), rows in flows_by_pair(record.numbers).items():
            if sender in tasks and receiver in tasks and is_number_in_range(rows, 0.0):
                flows[tasks[sender].node, tasks[receiver].node] += int(rows)
    # Skip the first round with a plan, because some trainers may not have received the plan yet.
    planned_records = [
        record for record in reporting_records if PLANNED_COST_PREFIX + COST_COMPONENTS[0] in record.numbers
    ][1:]
    return RowMovementReport(
        flows=tuple(
            RowFlow(sender=sender, receiver=receiver, rows=rows)
            for (sender, receiver), rows in flows.most_common(MAX_FLOWS)
        ),
        sent=int(_sum_metric(reporting_records, "rows_sent")),
        discarded=int(_sum_metric(reporting_records, "rows_discarded")),
        measured=_sum_costs(reporting_records, MEASURED_COST_PREFIX),
        since=planned_records[0].round if planned_records else None,
        planned=_sum_costs(planned_records, PLANNED_COST_PREFIX) if planned_records else None,
        measured_since=_sum_costs(planned_records, MEASURED_COST_PREFIX) if planned_records else None,
    )


def _sum_costs(records: Sequence[RoundRecord], prefix: str) -> RowCosts:
    processing, sending, discarding = (_sum_metric(records, prefix + part) for part in COST_COMPONENTS)
    return RowCosts(processing=processing, sending=sending, discarding=discarding)


def _sum_metric(records: Sequence[RoundRecord], name: str) -> float:
    values = (record.numbers.get(name, 0.0) for record in records)
    return sum(value for value in values if is_number_in_range(value, 0.0))
