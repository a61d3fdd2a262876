"""Preview how a job that has not been submitted yet would move its training rows between nodes.

In network-aware learning (Tu et al. 2020), a planner sends rows to the nodes that process them most cheaply, or
discards them. The preview runs that planner on a dry run, which is the coordinator's answer to where the job's tasks
would be placed, and how fast its nodes are. numpy is imported only to plan.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Peer
from fog_common.wire.api.plans import DryRun
from fog_common.wire.api.row_movement import RowNodeProfile
from fog_common.wire.data.consent import SharingScope, row_refusal
from fog_learning.job.sections import JobFile
from fog_learning.protocols.offload.movement.messages import RowNode, RowReport
from fog_learning.protocols.offload.movement.planner import FlowPlanner
from fog_learning.validation.job_reader import resolve_method

INSTALL_COMMAND: Final = "pip install 'foglearn[planner]'"
ASSUMED_ROWS_PER_INTERVAL: Final = 100
"""The rows that are assumed to arrive at each node in an interval, which is one of the time steps of a round.

The real number is not known yet.
"""


class MovementPreview(Struct, frozen=True):
    """A summary of a movement plan for the user.

    `flows` holds (fraction of the sender's rows, sender, receiver), largest first. `discarded` holds (fraction of the
    node's rows, node).
    """

    saved_fraction: float
    """The fraction of the cost without movement that the plan saves."""
    flows: tuple[tuple[float, str, str], ...]
    discarded: tuple[tuple[float, str], ...]
    ignores_capacity: bool = False
    """Whether it was planned without a solver, as if each node had capacity for all rows."""


def preview_movement(job: JobFile, dry_run: DryRun) -> MovementPreview | None:
    """Return the plan that the job's planner would make from the dry run, or None if the job has no planner.

    Raises:
        ImportError: numpy is not installed.
        ConfigError: The job's way of pricing lost accuracy needs a solver, and none is installed.
    """
    method, method_settings = resolve_method(job)
    roles = {role.name for role in method.roles if issubclass(role.machine, FlowPlanner)}
    task = next((task for task in dry_run.tasks if task.role in roles), None)
    if task is None or not dry_run.rows:  # `rows` has what a row costs on each node with data
        return None
    planner = method.build(
        job, method_settings, Peer(task.task, task.role, slot=-1, node=task.node, site=task.site, tier=task.tier)
    )
    assert isinstance(planner, FlowPlanner)
    try:
        return _plan_preview(planner, job.privacy.share_samples, dry_run.rows)
    except ConfigError:
        # No solver is installed, so use the closed form of the paper's Theorem 3, which ignores capacities.
        planner.planning_method = "theorem3"
        return replace(_plan_preview(planner, job.privacy.share_samples, dry_run.rows), ignores_capacity=True)


def _plan_preview(
    planner: FlowPlanner, sharing: SharingScope, node_profiles: Sequence[RowNodeProfile]
) -> MovementPreview:
    from fog_learning.protocols.offload.movement.planner_ops import solve_row_plan

    def may_move(sender: int, receiver: int) -> bool:
        """Whether the job's and both nodes' consent allows it. `sharer` holds a node's name and sharing policy."""
        return not row_refusal(sharing, node_profiles[sender].sharer, node_profiles[receiver].sharer)

    # Make up each node's report for round 0. `row_s` is the seconds that it takes to process a row.
    nodes = [
        RowNode(RowReport(slot, 0, ASSUMED_ROWS_PER_INTERVAL, profile.row_s, profile.row_bytes), profile.link)
        for slot, profile in enumerate(node_profiles)
    ]
    node_pairs, sent_fractions, discarded_fractions, metrics = solve_row_plan(
        nodes, planner.planning_params(nodes), may_move
    )
    names = [profile.sharer.node for profile in node_profiles]
    flows = sorted(
        (
            (fraction, names[sender], names[receiver])
            for fraction, (sender, receiver) in zip(sent_fractions, node_pairs, strict=True)
            if fraction > 0
        ),
        reverse=True,
    )
    discarding_nodes = tuple(
        (fraction, name) for fraction, name in zip(discarded_fractions, names, strict=True) if fraction > 0
    )
    return MovementPreview(metrics["saving"], tuple(flows), discarding_nodes)
