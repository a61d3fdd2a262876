"""Formats how much each node has improved a federated job's model, and what it has spent, as a table or CSV.

A node's gain is the improvement of a metric that is credited to its updates, by the rule that `report.by` names. Its
share is its fraction of all positive gains. A round is pooled if the node's update arrived already averaged with those
of its cluster. Only the cluster's gain is then known, and it is divided among the members.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import astuple

from fog_common.wire.api.contributions import ContributionReport, NodeContribution
from fogctl.show.output import format_bytes, format_table

RULE_TITLES: Final = {"shapley": "Shapley values", "leave_one_out": "leave-one-out"}


def contribution_lines(report: ContributionReport) -> list[str]:
    """Return the table. A round is "valued" once its gains are computed, and "J, with idle" includes idle energy."""
    if not report.nodes:
        return ["no round has been valued yet"]
    rows = [
        (
            contribution.node,
            f"{'~' if contribution.pooled_rounds else ''}{contribution.gain:+.4g}",
            "-" if contribution.share is None else f"{100 * contribution.share:.1f} %",
            str(contribution.rounds),
            format_bytes(contribution.sent_bytes),
            format_bytes(contribution.received_bytes),
            "-" if contribution.joules is None else f"{contribution.joules:.1f}",
        )
        for contribution in report.nodes
    ]
    lines = [
        f"how much each node has improved the {report.metric}, by {RULE_TITLES.get(report.by, report.by)}",
        *format_table(("node", "gain", "share", "rounds", "sent", "received", "J, with idle"), rows),
    ]
    if report.by == "shapley":
        lines.append("a node that does not train can get a large share; see `fogctl docs contributions`")
    if any(contribution.pooled_rounds for contribution in report.nodes):
        lines.append("~ the members of a cluster share its value by their examples")
    return lines


def contribution_csv(report: ContributionReport) -> list[str]:
    """Return the report as CSV lines. The cells are ids and numbers, so none needs quoting."""
    rows = [NodeContribution.__struct_fields__, *map(astuple, report.nodes)]
    return [",".join("" if cell is None else str(cell) for cell in row) for row in rows]
