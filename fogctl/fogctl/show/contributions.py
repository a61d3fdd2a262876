"""What each node has added to a job's model, as a table or CSV."""

from __future__ import annotations

from typing import Final

from msgspec.structs import astuple

from fog_common.wire.api.contributions import ContributionReport, NodeContribution
from fogctl.show.output import listing, size

RULES: Final = {"shapley": "Shapley values", "leave_one_out": "leave-one-out"}


def contribution_lines(report: ContributionReport) -> list[str]:
    if not report.nodes:
        return ["no round has been valued yet"]
    rows = [
        (
            each.node,
            f"{'~' * bool(each.pooled_rounds)}{each.gain:+.4g}",
            "-" if each.share is None else f"{100 * each.share:.1f} %",
            str(each.rounds),
            size(each.sent_bytes),
            size(each.received_bytes),
            "-" if each.joules is None else f"{each.joules:.1f}",
        )
        for each in report.nodes
    ]
    pooled = ["~ the members of a cluster share its value by their examples"] * any(each.pooled_rounds for each in report.nodes)
    table = listing(("node", "gain", "share", "rounds", "sent", "received", "J, with idle"), rows)
    caveat = ["a node that does not train can get a large share; see `fogctl docs contributions`"] * (report.by == "shapley")
    return [f"how much each node has improved the {report.metric}, by {RULES.get(report.by, report.by)}", *table, *caveat, *pooled]


def contribution_csv(report: ContributionReport) -> list[str]:
    """The cells are ids and numbers, so none needs quotes."""
    rows = [NodeContribution.__struct_fields__, *map(astuple, report.nodes)]
    return [",".join("" if cell is None else str(cell) for cell in row) for row in rows]
