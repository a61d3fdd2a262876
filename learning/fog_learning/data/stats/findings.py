"""Builds the report of `fogctl data stats`, whose findings are plain sentences on what stands out. Does no I/O.

For privacy, a node reports no count below `MIN_REPORTED_COUNT`. Rare words are therefore absent from a column's
`counts`, and `few_missing` says that some values are missing, but too few to report their number.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from statistics import median_low
from typing import Final, NamedTuple, get_args

from fog_common.wire.api.data_stats import ColumnStats, DataFinding, DataStats, FindingKind, NodeStats, ObjectStats
from fog_common.wire.data.data_stats import MAX_CATEGORIES, MIN_REPORTED_COUNT, DatasetSummary
from fog_common.wire.text import format_list, printable
from fog_learning.data.stats.pooling import PooledColumn, SummariesByNode, is_comparable, pool_columns

OUTLIER_DEVIATIONS: Final = 3.0
"""Two means are far apart if they differ by more than this many standard deviations."""
OUTLIER_DEVIATION_RATIO: Final = 5.0
"""Two standard deviations are reported if one is at least this many times the other."""
KIND_PLURALS: Final = {"number": "numbers", "boolean": "booleans", "time": "times", "word": "words"}


class NodeFinding(NamedTuple):
    """A finding about one node. Identical findings about several nodes are merged in the report."""

    kind: FindingKind
    node: str
    column: str
    text: str


class MeanAndDeviation(NamedTuple):
    mean: float
    deviation: float

    def __str__(self) -> str:
        if abs(self.mean) >= 1000:
            return f"{self.mean:.6g} ± {self.deviation:.3g}"
        return f"{self.mean:.4g} ± {self.deviation:.3g}"


def build_stats_report(
    dataset_name: str,
    answers: SummariesByNode,
    limits: Mapping[str, tuple[float, float]],
    min_rows: int,
    unanswered: Sequence[NodeFinding] = (),
) -> DataStats:
    """Combine the nodes' answers into a report.

    Args:
        limits: The range of each column's histogram, as sent in the query.
        min_rows: The minimum number of rows that a node needs to share statistics, as sent in the query.
        unanswered: Why some nodes did not answer the first query, or the second one for histograms.
    """
    summaries = {node: summary for node, summary in sorted(answers.items()) if summary.columns}
    columns = pool_columns(summaries, limits)
    labels = Counter(summary.label for summary in summaries.values() if summary.label)
    label = labels.most_common(1)[0][0] if labels else ""
    node_findings = [*unanswered, *_node_findings(answers, min_rows), *_shape_findings(summaries)]
    if label and not any(column.overall.name == label for column in columns):
        node_findings += [NodeFinding("missing_column", node, label, f"no column {label}") for node in summaries]
        label = ""
    for column in columns:
        node_findings += [
            *_schema_findings(column, summaries),
            *_constant_findings(column, summaries),
            *_unit_findings(column),
        ]
        if column.overall.name == label:
            node_findings += _class_findings(column, summaries, min_rows)
        else:
            node_findings += _rare_word_findings(column, summaries)
    objects = _pooled_objects(summaries.values())
    node_findings += _object_findings(objects, summaries)
    names = sorted({*answers, *(finding.node for finding in unanswered)})
    return DataStats(
        data=dataset_name,
        rows=sum(summary.rows or 0 for summary in summaries.values()),
        label=label,
        columns=tuple(column.overall for column in columns),
        nodes=tuple(_node_stats(name, answers.get(name, DatasetSummary()), columns) for name in names),
        findings=_group_findings(node_findings, len(names)),
        objects=objects,
    )


def _node_stats(name: str, summary: DatasetSummary, columns: Sequence[PooledColumn]) -> NodeStats:
    node_columns = tuple(column.nodes[name] for column in columns if name in column.nodes)
    distances = [(stats.distance, stats.name) for stats in node_columns if stats.distance is not None]
    distance, farthest_column = max(distances, default=(None, ""))
    return NodeStats(
        node=name,
        rows=summary.rows,
        distance=distance,
        farthest=farthest_column,
        columns=node_columns,
        notes=tuple(map(printable, summary.notes)),
        objects=_pooled_objects([summary]),
    )


def _pooled_objects(summaries: Iterable[DatasetSummary]) -> tuple[ObjectStats, ...]:
    photos, boxes = Counter[str](), Counter[str]()
    for summary in summaries:
        for name, (photo_count, box_count) in (summary.objects or {}).items():
            photos[name] += photo_count
            boxes[name] += box_count
    return tuple(ObjectStats(name=name, photos=photos[name], boxes=count) for name, count in boxes.most_common())


def _object_findings(objects: Sequence[ObjectStats], summaries: SummariesByNode) -> Iterator[NodeFinding]:
    for node, summary in summaries.items():
        if summary.objects is None:
            continue
        if rare := [entry.name for entry in objects if entry.name not in summary.objects]:
            yield NodeFinding("missing_class", node, "", _rare_classes_text(rare, "photos"))
        elif not objects:
            yield NodeFinding("missing_class", node, "", f"no class is in {MIN_REPORTED_COUNT} photos or more")


def _rare_classes_text(names: Sequence[str], examples: str) -> str:
    classes = f"class {names[0]} is" if len(names) == 1 else f"classes {format_list(names)} are"
    return f"{classes} missing, or in fewer than {MIN_REPORTED_COUNT} {examples}"


def _group_findings(node_findings: Sequence[NodeFinding], node_count: int) -> tuple[DataFinding, ...]:
    """Merge identical findings about several nodes, and order them by kind."""
    kind_order = get_args(FindingKind)
    grouped: dict[tuple[FindingKind, str, str], list[str]] = {}
    for kind, node, column, text in sorted(node_findings, key=lambda finding: kind_order.index(finding.kind)):
        grouped.setdefault((kind, column, text), []).append(node)
    findings = []
    for (kind, column, text), names in grouped.items():
        subject = "all nodes" if node_count > 1 and len(names) == node_count else format_list(names)
        findings.append(DataFinding(kind=kind, nodes=tuple(names), column=column, text=printable(f"{subject}: {text}")))
    return tuple(findings)


def _node_findings(answers: SummariesByNode, min_rows: int) -> Iterator[NodeFinding]:
    """Find the nodes that could not give statistics, or whose privacy policy withholds those of some columns."""
    for node, summary in sorted(answers.items()):
        if summary.problem:
            yield NodeFinding("unreadable", node, "", f"the files cannot be read: {summary.problem}")
        elif not summary.columns:
            yield NodeFinding("few_rows", node, "", f"fewer than {min_rows} rows, which is too few to share statistics")
        elif withheld := [name for name, column in summary.columns.items() if column.withheld]:
            yield NodeFinding(
                "withheld",
                node,
                "",
                f"no figures of {format_list(withheld)}, because the agent's policy withholds class_counts",
            )


def _shape_findings(summaries: SummariesByNode) -> Iterator[NodeFinding]:
    if not summaries:
        return
    typical, _ = Counter(summary.shape for summary in summaries.values()).most_common(1)[0]
    for node, summary in summaries.items():
        if summary.shape != typical:
            node_text, typical_text = (
                f"arrays of shape {list(shape)}" if shape else "rows of a table" for shape in (summary.shape, typical)
            )
            yield NodeFinding("shape", node, "", f"the examples are {node_text}, but {typical_text} on other nodes")


def _schema_findings(column: PooledColumn, summaries: SummariesByNode) -> Iterator[NodeFinding]:
    """Find the nodes on which the column is absent, unusual, empty, of another kind or incomplete."""
    name, kind = column.overall.name, column.overall.kind
    is_common_column = 2 * len(column.nodes) >= len(summaries)
    for node, summary in summaries.items():
        node_column = column.nodes.get(node)
        if node_column is None:
            if is_common_column:
                yield NodeFinding("missing_column", node, name, f"no column {name}")
            continue
        if not is_common_column:
            yield NodeFinding("missing_column", node, name, f"a column {name} that the other nodes lack")
        if not summary.value_count(name):
            yield NodeFinding(
                "missing_values", node, name, f"{name} is empty, or has fewer than {MIN_REPORTED_COUNT} values"
            )
            continue
        if node_column.kind != kind:
            yield NodeFinding(
                "kind",
                node,
                name,
                f"{name} holds {KIND_PLURALS[node_column.kind]}, but {KIND_PLURALS[kind]} on other nodes",
            )
        if node_column.missing or node_column.few_missing:
            rows = (
                f"{node_column.missing} of {summary.rows}"
                if node_column.missing
                else f"fewer than {MIN_REPORTED_COUNT}"
            )
            yield NodeFinding("missing_values", node, name, f"{name} is missing in {rows} rows")


def _constant_findings(column: PooledColumn, summaries: SummariesByNode) -> Iterator[NodeFinding]:
    name = column.overall.name
    for node, node_column in column.nodes.items():
        if node_column.deviation == 0:
            value_text = f" ({node_column.mean:g})" if node_column.kind == "number" else ""
            yield NodeFinding("constant", node, name, f"{name} is constant{value_text}")
        elif list(node_column.counts.values()) == [summaries[node].value_count(name)]:
            yield NodeFinding("constant", node, name, f"{name} is constant ({next(iter(node_column.counts))})")


def _class_findings(label: PooledColumn, summaries: SummariesByNode, min_rows: int) -> Iterator[NodeFinding]:
    for node, node_column in label.nodes.items():
        value_count = summaries[node].value_count(node_column.name)
        if node_column.kind != "word" or value_count < min_rows or summaries[node].columns[node_column.name].withheld:
            continue
        if rare := [name for name in label.overall.counts if name not in node_column.counts]:
            yield NodeFinding("missing_class", node, node_column.name, _rare_classes_text(rare, "rows"))
        elif not node_column.few_missing and sum(node_column.counts.values()) < value_count:
            yield NodeFinding(
                "missing_class",
                node,
                node_column.name,
                f"some classes have fewer than {MIN_REPORTED_COUNT} rows; they may be misspelt",
            )


def _rare_word_findings(column: PooledColumn, summaries: SummariesByNode) -> Iterator[NodeFinding]:
    """Find a few rare words among frequent ones. A column of names or ids has many, and is not reported."""
    for node, node_column in column.nodes.items():
        value_count = summaries[node].value_count(node_column.name)
        reported_count = sum(node_column.counts.values())
        few_values_unreported = 0.9 * value_count <= reported_count < value_count
        if few_values_unreported and not node_column.few_missing and len(node_column.counts) < MAX_CATEGORIES:
            yield NodeFinding(
                "rare_words",
                node,
                node_column.name,
                f"{node_column.name} has words in fewer than {MIN_REPORTED_COUNT} rows; they may be misspelt",
            )


def _unit_findings(column: PooledColumn) -> Iterator[NodeFinding]:
    """Find outliers and different units by comparing each node with the median, which a few outliers do not move."""
    moments_by_node = {
        node: moments
        for node, node_column in column.nodes.items()
        if (moments := _mean_and_deviation(node_column)) is not None
    }
    if len(moments_by_node) < 2:
        return
    name = column.overall.name
    if len(moments_by_node) == 2:  # either may be the odd one
        (other, typical), *rest = moments_by_node.items()
        moments_by_node = dict(rest)
        reference_text = f"on {other}"
    else:
        means, deviations = zip(*moments_by_node.values(), strict=True)
        typical = MeanAndDeviation(median_low(means), median_low(deviations))
        reference_text = "on a typical node"
    for node, node_moments in moments_by_node.items():
        ratio = node_moments.deviation / typical.deviation
        larger_deviation = max(node_moments.deviation, typical.deviation)
        is_far = abs(node_moments.mean - typical.mean) > OUTLIER_DEVIATIONS * larger_deviation
        deviation_differs = max(ratio, 1 / max(ratio, 1e-300)) >= OUTLIER_DEVIATION_RATIO  # never divides by 0
        if not (is_far or deviation_differs):
            continue
        comparison = f"{node_moments}, but {typical} {reference_text}"
        if _is_unit_conversion(node_moments, typical) or _is_unit_conversion(typical, node_moments):
            yield NodeFinding("unit", node, name, f"{name} looks like another unit ({comparison})")
            continue
        if is_far:
            description = "lies far from the other nodes' values"
        else:
            description = f"varies much {'more' if ratio > 1 else 'less'} than on other nodes"
        yield NodeFinding("outlier", node, name, f"{name} {description} ({comparison})")


def _mean_and_deviation(column: ColumnStats) -> MeanAndDeviation | None:
    """Return a column's mean and standard deviation, or None if they cannot reveal its unit, as for times and ids."""
    if column.mean is None or not column.deviation or not is_comparable(column):
        return None
    return MeanAndDeviation(column.mean, column.deviation)


def _is_unit_conversion(small: MeanAndDeviation, large: MeanAndDeviation) -> bool:
    """Whether a constant factor, or converting Celsius to Fahrenheit or Kelvin, roughly maps `small` to `large`.

    A conversion without an offset must at least double the values. It fits if the standard deviation of `large` is 0.6
    to 1.6 times the converted one, and the converted mean lies within two standard deviations of the mean of `large`.
    """
    ratio = large.deviation / small.deviation
    celsius_to_fahrenheit = (1.8, 32.0)  # (factor, offset)
    celsius_to_kelvin = (1.0, 273.15)
    conversions = [celsius_to_fahrenheit, celsius_to_kelvin, (ratio, 0.0)]
    if small.mean and large.mean / small.mean >= 2:
        conversions.append((large.mean / small.mean, 0.0))
    return any(
        (offset or factor >= 2)
        and 0.6 <= ratio / factor <= 1.6
        and abs(small.mean * factor + offset - large.mean) <= 2 * large.deviation
        for factor, offset in conversions
    )
