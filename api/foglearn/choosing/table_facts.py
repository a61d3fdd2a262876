"""Merges what the nodes say of a table into one description."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from fog_common.wire.data.data_stats import MIN_ROWS, ColumnSummary, DatasetSummary
from fog_common.wire.data.table_patterns import ColumnRole, SeriesPattern, TablePatterns
from fog_learning.job.table_format import TableFormat
from foglearn.choosing.choice import Survey

_ROLE_ORDER: tuple[ColumnRole, ...] = ("empty", "time", "identifier", "measurement", "category", "constant")
"""Where nodes give a column different roles, the first of these holds."""
_UNNAMED: re.Pattern[str] = re.compile(r"column \d+|Unnamed: \d+(\.\d+)?")


@dataclass(frozen=True)
class TableFacts:
    """A table over all nodes. Each of the `summaries` has its `patterns`."""

    summaries: dict[str, DatasetSummary]

    @cached_property
    def patterns(self) -> list[TablePatterns]:
        return [summary.patterns for summary in self.summaries.values() if summary.patterns is not None]

    @cached_property
    def names(self) -> list[str]:
        """The columns that any node has, without the index that pandas writes. Without a header, all are numbered."""
        names = dict.fromkeys(name for summary in self.summaries.values() for name in summary.columns)
        return [name for name in names if not _UNNAMED.fullmatch(name)] or list(names)

    @cached_property
    def roles(self) -> dict[str, ColumnRole]:
        """The role of each column. One that a node lacks is `empty`."""
        on_change = {name for series in self.series for name in series.on_change}
        return {
            name: "measurement"
            if name in on_change
            else min((patterns.roles.get(name, "empty") for patterns in self.patterns), key=_ROLE_ORDER.index)
            for name in self.names
        }

    @cached_property
    def leaks(self) -> list[str]:
        """The columns that give the label away on every node that can tell."""
        known = [patterns.leaks for patterns in self.patterns if patterns.leaks is not None]
        return [name for name in self.names if known and all(name in leaks for leaks in known)]

    @cached_property
    def series(self) -> list[SeriesPattern]:
        """The pattern on each node if most of them have a time series, and otherwise none."""
        found = [patterns.series for patterns in self.patterns if patterns.series is not None]
        return found if 2 * len(found) >= len(self.patterns) else []

    @property
    def is_long(self) -> bool:
        return any(series.layout for series in self.series)

    @property
    def label(self) -> str:
        """The label that was asked for, or else the column that has a usual name for one."""
        return next((summary.label for summary in self.summaries.values() if summary.label), "")

    @property
    def rows_by_node(self) -> dict[str, int]:
        return {node: summary.rows or 0 for node, summary in self.summaries.items()}

    @property
    def rows(self) -> int:
        return sum(self.rows_by_node.values())

    @property
    def withholds_classes(self) -> bool:
        return any(column.withheld for summary in self.summaries.values() for column in summary.columns.values())

    @property
    def rare_label_rows(self) -> list[int]:
        """For each node, the number of rows whose label is too rare there to be named."""
        columns = ((each.rows or 0, each.columns.get(self.label)) for each in self.summaries.values())
        return [rows - sum(label.category_counts.values()) - (label.missing or 0) for rows, label in columns if label]

    @property
    def has_one_class(self) -> bool:
        """Whether all rows of all nodes have the same label."""
        return len(self.words(self.label)) == 1 and all(patterns.leaks is None for patterns in self.patterns)

    def columns(self, name: str) -> list[ColumnSummary]:
        """Return the column of this name on each node that has it."""
        return [summary.columns[name] for summary in self.summaries.values() if name in summary.columns]

    def is_text(self, name: str) -> bool:
        """Whether a column other than the label holds words on any node."""
        return any(column.kind == "word" for column in self.columns(name))

    def has_missing(self, names: Sequence[str]) -> bool:
        return any(column.missing != 0 for name in names for column in self.columns(name))

    def words(self, name: str) -> list[str]:
        """Return the values of a column that are common enough for a node to name them."""
        return list(dict.fromkeys(word for column in self.columns(name) for word in column.category_counts))


def read_table_facts(survey: Survey, label: str, format: TableFormat) -> TableFacts:
    """Have the nodes read the table. Those that cannot are left out of the survey.

    A node that withholds its statistics still trains, so the facts may be of fewer nodes, or of none.
    """
    summaries = survey.read_table([holding.node for holding in survey.holdings], label, format)

    too_few = f"the table has fewer than {MIN_ROWS} rows; add more"
    reasons = {node: summary.problem or ("" if summary.columns else too_few) for node, summary in summaries.items()}
    survey.leave_out(lambda holding: reasons.get(holding.node))
    return TableFacts({node: summary for node, summary in summaries.items() if summary.patterns})
