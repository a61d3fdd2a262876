"""The report on a data set, with what stands out in plain sentences. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from statistics import median_low
from typing import Final, NamedTuple, get_args

from fog_common.wire.api.data_stats import ColumnStats, DataFinding, DataStats, FindingKind, NodeStats
from fog_common.wire.data.data_stats import LEAST_COUNT, MOST_WORDS, NodeFigures
from fog_common.wire.text import listed, printable
from fog_learning.data.stats.pooling import Fleet, PooledColumn, is_compared, pooled

FAR: Final = 3.0
"""Standard deviations between two means from which they are far apart."""
WIDER: Final = 5.0
"""Ratio of two standard deviations from which it stands out."""
KINDS: Final = {"number": "numbers", "boolean": "booleans", "time": "times", "word": "words"}


class Remark(NamedTuple):
    """A finding about one node. The same words about several nodes become one finding."""

    kind: FindingKind
    node: str
    column: str
    text: str


class Spread(NamedTuple):
    mean: float
    deviation: float

    def __str__(self) -> str:
        return f"{self.mean:.6g} ± {self.deviation:.3g}" if abs(self.mean) >= 1000 else f"{self.mean:.4g} ± {self.deviation:.3g}"


def report(data: str, answers: Fleet, limits: Mapping[str, tuple[float, float]], min_rows: int, lacking: Sequence[Remark] = ()) -> DataStats:
    """Join the nodes' answers.

    Args:
        data: The name of the data set.
        answers: By node.
        limits: Those with which the histograms were asked for.
        min_rows: As the nodes were told.
        lacking: Why nodes gave no answer, or no second one.
    """
    fleet = {node: figures for node, figures in sorted(answers.items()) if figures.columns}
    columns = pooled(fleet, limits)
    labels = Counter(figures.label for figures in fleet.values() if figures.label)
    label = labels.most_common(1)[0][0] if labels else ""
    remarks = [*lacking, *_of_nodes(answers, min_rows), *_of_shapes(fleet)]
    if label and not any(column.fleet.name == label for column in columns):
        remarks += [Remark("missing_column", node, label, f"no column {label}") for node in fleet]
        label = ""
    for column in columns:
        remarks += [*_of_form(column, fleet), *_of_constants(column, fleet), *_of_units(column)]
        remarks += _of_classes(column, fleet, min_rows) if column.fleet.name == label else _of_words(column, fleet)
    names = sorted({*answers, *(remark.node for remark in lacking)})
    return DataStats(
        data=data,
        rows=sum(figures.rows or 0 for figures in fleet.values()),
        label=label,
        columns=tuple(column.fleet for column in columns),
        nodes=tuple(_node(name, answers.get(name, NodeFigures()), columns) for name in names),
        findings=_findings(remarks, len(names)),
    )


def _node(name: str, figures: NodeFigures, columns: Sequence[PooledColumn]) -> NodeStats:
    own = tuple(column.nodes[name] for column in columns if name in column.nodes)
    distance, farthest = max(((each.distance, each.name) for each in own if each.distance is not None), default=(None, ""))
    return NodeStats(node=name, rows=figures.rows, distance=distance, farthest=farthest, columns=own, notes=tuple(map(printable, figures.notes)))


def _findings(remarks: Sequence[Remark], nodes: int) -> tuple[DataFinding, ...]:
    grouped: dict[tuple[FindingKind, str, str], list[str]] = {}
    for kind, node, column, text in sorted(remarks, key=lambda remark: get_args(FindingKind).index(remark.kind)):
        grouped.setdefault((kind, column, text), []).append(node)
    return tuple(
        DataFinding(
            kind=kind, nodes=tuple(names), column=column, text=printable(f"{'all nodes' if len(names) == nodes > 1 else listed(names)}: {text}")
        )
        for (kind, column, text), names in grouped.items()
    )


def _of_nodes(answers: Fleet, min_rows: int) -> Iterator[Remark]:
    for node, figures in sorted(answers.items()):
        if figures.problem:
            yield Remark("unreadable", node, "", f"the files cannot be read: {figures.problem}")
        elif not figures.columns:
            yield Remark("few_rows", node, "", f"fewer than {min_rows} rows, which is too few to share statistics")
        elif withheld := [name for name, column in figures.columns.items() if column.withheld]:
            yield Remark("withheld", node, "", f"no figures of {listed(withheld)}, because the agent's policy withholds class_counts")


def _of_shapes(fleet: Fleet) -> Iterator[Remark]:
    for usual, _ in Counter(figures.shape for figures in fleet.values()).most_common(1):
        for node, figures in fleet.items():
            if figures.shape != usual:
                ours, theirs = (f"arrays of shape {list(shape)}" if shape else "rows of a table" for shape in (figures.shape, usual))
                yield Remark("shape", node, "", f"the examples are {ours}, but {theirs} on other nodes")


def _of_form(column: PooledColumn, fleet: Fleet) -> Iterator[Remark]:
    name, kind = column.fleet.name, column.fleet.kind
    for node, figures in fleet.items():
        own = column.nodes.get(node)
        if own is None:
            if 2 * len(column.nodes) >= len(fleet):
                yield Remark("missing_column", node, name, f"no column {name}")
            continue
        if 2 * len(column.nodes) < len(fleet):
            yield Remark("missing_column", node, name, f"a column {name} that the other nodes lack")
        if not figures.values(name):
            yield Remark("missing_values", node, name, f"{name} is empty, or has fewer than {LEAST_COUNT} values")
            continue
        if own.kind != kind:
            yield Remark("kind", node, name, f"{name} holds {KINDS[own.kind]}, but {KINDS[kind]} on other nodes")
        if own.missing or own.few_missing:
            rows = f"{own.missing} of {figures.rows}" if own.missing else f"fewer than {LEAST_COUNT}"
            yield Remark("missing_values", node, name, f"{name} is missing in {rows} rows")


def _of_constants(column: PooledColumn, fleet: Fleet) -> Iterator[Remark]:
    name = column.fleet.name
    for node, own in column.nodes.items():
        if own.deviation == 0:
            yield Remark("constant", node, name, f"{name} is constant" + (f" ({own.mean:g})" if own.kind == "number" else ""))
        elif list(own.counts.values()) == [fleet[node].values(name)]:
            yield Remark("constant", node, name, f"{name} is constant ({next(iter(own.counts))})")


def _of_classes(label: PooledColumn, fleet: Fleet, min_rows: int) -> Iterator[Remark]:
    for node, own in label.nodes.items():
        values = fleet[node].values(own.name)
        if own.kind != "word" or values < min_rows or fleet[node].columns[own.name].withheld:
            continue
        if rare := [name for name in label.fleet.counts if name not in own.counts]:
            classes = f"class {rare[0]} is" if len(rare) == 1 else f"classes {listed(rare)} are"
            yield Remark("missing_class", node, own.name, f"{classes} missing, or in fewer than {LEAST_COUNT} rows")
        elif not own.few_missing and sum(own.counts.values()) < values:
            yield Remark("missing_class", node, own.name, f"some classes have fewer than {LEAST_COUNT} rows; they may be misspelt")


def _of_words(column: PooledColumn, fleet: Fleet) -> Iterator[Remark]:
    """A few rows with odd words among frequent ones. A column of names or ids has many."""
    for node, own in column.nodes.items():
        values, told = fleet[node].values(own.name), sum(own.counts.values())
        if not own.few_missing and 0.9 * values <= told < values and len(own.counts) < MOST_WORDS:
            yield Remark("rare_words", node, own.name, f"{own.name} has words in fewer than {LEAST_COUNT} rows; they may be misspelt")


def _of_units(column: PooledColumn) -> Iterator[Remark]:
    """Compare each node with the median node, which a few odd ones do not move."""
    spreads = {node: spread for node, own in column.nodes.items() if (spread := _spread(own)) is not None}
    if len(spreads) < 2:
        return
    name = column.fleet.name
    if len(spreads) == 2:  # either may be the odd one
        (other, usual), *rest = spreads.items()
        spreads, where = dict(rest), f"on {other}"
    else:
        usual, where = Spread(*map(median_low, zip(*spreads.values(), strict=True))), "on a typical node"
    for node, own in spreads.items():
        ratio = own.deviation / usual.deviation
        far, wider = abs(own.mean - usual.mean) > FAR * max(own.deviation, usual.deviation), max(ratio, 1 / max(ratio, 1e-300)) >= WIDER
        figures = f"{own}, but {usual} {where}"
        if (far or wider) and (_converts(own, usual) or _converts(usual, own)):
            yield Remark("unit", node, name, f"{name} looks like another unit ({figures})")
        elif far or wider:
            how = "lies far from the other nodes' values" if far else f"varies much {'more' if ratio > 1 else 'less'} than on other nodes"
            yield Remark("outlier", node, name, f"{name} {how} ({figures})")


def _spread(column: ColumnStats) -> Spread | None:
    """None for a column in which no unit shows."""
    return Spread(column.mean, column.deviation) if column.mean is not None and column.deviation and is_compared(column) else None


def _converts(small: Spread, large: Spread) -> bool:
    """Whether a factor, or the step from Celsius to Fahrenheit or Kelvin, turns the one into about the other."""
    ratio = large.deviation / small.deviation
    steps = [(1.8, 32.0), (1.0, 273.15), (ratio, 0.0)]
    if small.mean and large.mean / small.mean >= 2:
        steps.append((large.mean / small.mean, 0.0))
    return any(
        (offset or factor >= 2) and 0.6 <= ratio / factor <= 1.6 and abs(small.mean * factor + offset - large.mean) <= 2 * large.deviation
        for factor, offset in steps
    )
