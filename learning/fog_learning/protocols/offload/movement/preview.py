"""The plan for the rows of a job that is not submitted yet. Imports numpy only to plan."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Peer
from fog_common.wire.api.plans import DryRun
from fog_common.wire.api.row_movement import RowPlace
from fog_common.wire.data.consent import Sharing, row_refusal
from fog_learning.job.sections import JobFile
from fog_learning.protocols.offload.movement.messages import RowNode, RowReport
from fog_learning.protocols.offload.movement.planner import FlowPlanner
from fog_learning.validation.job_reader import resolve_method

INSTALL: Final = "pip install 'foglearn[planner]'"
SAMPLE: Final = 100
"""Rows that arrive at each node in an interval of such a plan: their real number is not known."""


class Preview(Struct, frozen=True):
    """flows: (part of the sender's rows, sender, receiver), the largest first; discarded: (part of its rows, node)."""

    saving: float
    """Part of the cost without movement."""
    flows: tuple[tuple[float, str, str], ...]
    discarded: tuple[tuple[float, str], ...]
    roomy: bool = False
    """Planned without a solver, as if each node had room for all rows."""


def previewed(job: JobFile, body: DryRun) -> Preview | None:
    """As the job's planner would plan it from these facts; None for a job without one. ImportError without numpy, ConfigError without
    a solver if the error cost needs one."""
    method, plan = resolve_method(job)
    roles = {role.name for role in method.roles if issubclass(role.machine, FlowPlanner)}
    task = next((task for task in body.tasks if task.role in roles), None)
    if task is None or not body.rows:
        return None
    planner = method.build(job, plan, Peer(task.task, task.role, -1, task.node, task.site, task.tier))
    assert isinstance(planner, FlowPlanner)
    try:
        return _planned(planner, job.privacy.share_samples, body.rows)
    except ConfigError:  # no solver
        planner.way = "theorem3"
        return replace(_planned(planner, job.privacy.share_samples, body.rows), roomy=True)


def _planned(planner: FlowPlanner, sharing: Sharing, places: Sequence[RowPlace]) -> Preview:
    from fog_learning.protocols.offload.movement.planner_ops import planned_rows

    def may_move(sender: int, receiver: int) -> bool:
        return not row_refusal(sharing, places[sender].sharer, places[receiver].sharer)

    nodes = [RowNode(RowReport(slot, 0, SAMPLE, place.row_s, place.row_bytes), place.link) for slot, place in enumerate(places)]
    links, sent, discarded, figures = planned_rows(nodes, planner.question(nodes), may_move)
    names = [place.sharer.node for place in places]
    flows = sorted(((part, names[sender], names[to]) for part, (sender, to) in zip(sent, links, strict=True) if part > 0), reverse=True)
    lost = tuple((part, name) for part, name in zip(discarded, names, strict=True) if part > 0)
    return Preview(figures["saving"], tuple(flows), lost)
