"""The table by which a worker serves until the coordinator has named it, which takes for ever if the coordinator is away (ADR 54). Pure."""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.wire.messages import DesiredJob


def alone(table: DesiredJob, node: str, incarnation: int) -> DesiredJob:
    """The table in which this worker runs the node's entry task, and no other task runs; any other job's table as it is.

    Other nodes would refuse the worker, so it does not count on them. It leaves out the candidate of a rollout, which answers no request
    and may be what has ended the last worker. The task goes on without a break under the table that names the worker.
    """
    deployment = table.deployment
    if deployment is None or deployment.segment:
        return table
    rows = tuple(replace(peer, incarnation=incarnation if peer.node == node else 0) for peer in table.placement.tasks)
    if not deployment.falls_back:
        deployment = replace(deployment, standby=None, shadow=False)
    return replace(table, placement=replace(table.placement, tasks=rows), deployment=deployment)
