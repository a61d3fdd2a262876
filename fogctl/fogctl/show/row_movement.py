"""Rows that arrive during a job: where they are to go, before it is submitted, and where they went."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from fog_common.errors import ConfigError
from fog_common.wire.api.plans import DryRun
from fog_common.wire.api.row_movement import RowCosts, RowsMoved
from fogctl.show.output import step_time

FLOWS_SHOWN: Final = 4


def planned_lines(spec: dict[str, Any], body: DryRun) -> Iterator[str]:
    """Which node would send which part of its rows where; nothing for a job that plans no flows. The plan is made here, not by the coordinator."""
    from fog_learning.protocols.offload.movement.preview import INSTALL, previewed
    from fog_learning.validation.job_reader import job_from

    try:
        plan = previewed(job_from(spec), body)
    except (ImportError, ConfigError):
        yield f"to plan the movement of samples here, run {INSTALL}"
        return
    if plan is None:
        return
    note = f", if each node has room for them (after {INSTALL}, the plan takes capacities into account)" if plan.roomy else ""
    yield f"moving the samples saves {plan.saving:.0%} of their cost{note}; modelled, with the same number of samples on each node:"
    yield from (f"  {sender} sends {part:.0%} of its samples to {receiver}" for part, sender, receiver in plan.flows)
    yield from (f"  {node} discards {part:.0%} of its samples" for part, node in plan.discarded)
    if not plan.flows and not plan.discarded:
        yield "  each node processes its own samples"
    yield "  1000 samples take " + ", ".join(f"{step_time(1000 * place.row_s)} on {place.sharer.node}" for place in body.rows)
    if guessed := [f"{place.sharer.node} ({', '.join(place.guessed)})" for place in body.rows if place.guessed]:
        yield f"  not measured yet, guessed by tier: {'; '.join(guessed)}"


def moved_rows(moved: RowsMoved | None) -> list[tuple[str, str]]:
    """('rows', '1 200 sent (pi-1 -> pi-2 900, …), 30 discarded') and their cost, measured beside planned."""
    if moved is None:
        return []
    flows = ", ".join(f"{flow.sender} -> {flow.receiver} {flow.rows:,}" for flow in moved.flows[:FLOWS_SHOWN])
    more = ", …" if len(moved.flows) > FLOWS_SHOWN else ""
    lines = [("samples", f"{moved.sent:,} sent{f' ({flows}{more})' if flows else ''}, {moved.discarded:,} discarded")]
    if moved.planned is None or moved.measured_since is None:
        return [*lines, ("cost of the samples", _costs(moved.measured))]
    return [*lines, (f"their cost from round {moved.since}", f"{_costs(moved.measured_since)}"), ("the same as planned", _costs(moved.planned))]


def _costs(costs: RowCosts) -> str:
    return f"{costs.total:.3g} (processing {costs.processing:.3g}, sending {costs.sending:.3g}, discarding {costs.discarding:.3g})"
