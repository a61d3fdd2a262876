"""Formats how nodes offload training samples (also called rows) to each other, as planned and as measured in a job.

In such a job, each node processes the samples that it collects, sends them to another node, or discards them. Each
choice has a cost, by default in seconds, and a movement plan minimises the total. A flow is what one node sends to
another.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from fog_common.errors import ConfigError
from fog_common.wire.api.plans import DryRun
from fog_common.wire.api.row_movement import RowCosts, RowMovementReport
from fogctl.show.output import format_step_time

MAX_FLOWS_SHOWN: Final = 4


def planned_movement_lines(spec: dict[str, Any], dry_run: DryRun) -> Iterator[str]:
    """Yield lines that say what fraction of its samples each node would send to which other node.

    `spec` is the job file. `dry_run` is the coordinator's preview of the job, whose `rows` has a profile of each node:
    its name and sharing policy (`sharer`), and its seconds per sample. The movement plan is computed here from those
    profiles, not by the coordinator. Nothing is yielded for a job that moves no samples.
    """
    from fog_learning.protocols.offload.movement.preview import INSTALL_COMMAND, preview_movement
    from fog_learning.validation.job_reader import job_from

    try:
        plan = preview_movement(job_from(spec), dry_run)
    except (ImportError, ConfigError):
        yield f"to plan the movement of samples here, run {INSTALL_COMMAND}"
        return
    if plan is None:
        return
    note = ""
    if plan.ignores_capacity:
        note = f", if each node has room for them (after {INSTALL_COMMAND}, the plan takes capacities into account)"
    yield (
        f"moving the samples saves {plan.saved_fraction:.0%} of their cost{note}; "
        "modelled, with the same number of samples on each node:"
    )
    yield from (
        f"  {sender} sends {fraction:.0%} of its samples to {receiver}" for fraction, sender, receiver in plan.flows
    )
    yield from (f"  {node} discards {fraction:.0%} of its samples" for fraction, node in plan.discarded)
    if not plan.flows and not plan.discarded:
        yield "  each node processes its own samples"
    node_profiles = [(profile.sharer.node, profile) for profile in dry_run.rows]
    yield "  1000 samples take " + ", ".join(
        f"{format_step_time(1000 * profile.row_s)} on {node}" for node, profile in node_profiles
    )
    # What has not been measured on a node is guessed from its tier.
    guessed = [f"{node} ({', '.join(profile.guessed)})" for node, profile in node_profiles if profile.guessed]
    if guessed:
        yield f"  not measured yet, guessed by tier: {'; '.join(guessed)}"


def movement_summary_rows(movement: RowMovementReport | None) -> list[tuple[str, str]]:
    """Return summary rows with the samples that were sent and discarded, and their measured and planned costs.

    The two are compared from round `movement.since` on, the first that was fully planned.
    """
    if movement is None:
        return []
    flows = ", ".join(f"{flow.sender} -> {flow.receiver} {flow.rows:,}" for flow in movement.flows[:MAX_FLOWS_SHOWN])
    more = ", …" if len(movement.flows) > MAX_FLOWS_SHOWN else ""
    flows_text = f" ({flows}{more})" if flows else ""
    lines = [("samples", f"{movement.sent:,} sent{flows_text}, {movement.discarded:,} discarded")]
    if movement.planned is None or movement.measured_since is None:
        return [*lines, ("cost of the samples", _format_costs(movement.measured))]
    return [
        *lines,
        (f"their cost from round {movement.since}", _format_costs(movement.measured_since)),
        ("the same as planned", _format_costs(movement.planned)),
    ]


def _format_costs(costs: RowCosts) -> str:
    return (
        f"{costs.total:.3g} (processing {costs.processing:.3g}, sending {costs.sending:.3g}, "
        f"discarding {costs.discarding:.3g})"
    )
