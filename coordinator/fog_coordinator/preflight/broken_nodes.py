"""Finds a node whose broken column would spoil the model of all, from the moments that the job's scale needs anyway.

Being different is no fault. A node is judged only by nodes that resemble it in their other columns, and only a
difference that looks like a defect counts: a stuck value, another unit, wild noise or two swapped columns.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping
from math import hypot, sqrt
from typing import Final, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.wire.data.inputs import ExampleSummary
from fog_common.wire.data.name_words import split_words, suggests_setting
from fog_common.wire.text import format_list, printable
from fog_learning.job.sections import Data

_MAX_COMPARED: Final = 12
_TEMPERATURE: Final = re.compile(r"temp(?!o)|thermo|celsius")
_TEMPERATURE_UNITS: Final = ((1.8, 32.0), (1.0, 273.15), (10.0, 0.0), (100.0, 0.0))
"""The factor and offset from °C to °F, K, tenths and hundredths. Other quantities grow with the size of a machine."""


class _Column(NamedTuple):
    mean: float
    deviation: float

    @property
    def size(self) -> float:
        return hypot(*self)

    @property
    def is_constant(self) -> bool:
        return self.deviation <= 1e-7 * abs(self.mean)

    @property
    def is_steady(self) -> bool:
        """Whether the mean is a typical value, unlike that of a vibration, a heavy tail or a column of mostly zeros."""
        return abs(self.mean) > 2 * self.deviation

    def is_apart(self, other: _Column) -> bool:
        smaller, larger = sorted((self.deviation, other.deviation))
        return abs(self.mean - other.mean) > 2 * larger or 5 * smaller < larger


class _Node(NamedTuple):
    columns: dict[str, _Column]
    class_shares: dict[str, float]


def broken_node_problem(summaries: Mapping[str, ExampleSummary], data: Data, sound: Collection[str] = ()) -> str | None:
    """Return which nodes, besides the `sound` ones, have a broken column and what to do, or None. It quotes no value."""
    nodes = {name: _describe(summary, data) for name, summary in sorted(summaries.items()) if summary.moments}
    broken: dict[tuple[str, str], list[str]] = {}
    for name, node in nodes.items():
        if name in sound:
            continue
        others = [other for other in nodes.values() if other is not node][:_MAX_COMPARED]
        verdicts = [faults for other in others if (faults := _faults(node, other)) is not None]
        for fault, count in Counter(fault for faults in verdicts for fault in faults.items()).items():
            if 2 * count > len(verdicts):
                broken.setdefault(fault, []).append(name)
    findings = [f"on {format_list(names)}, {printable(column, 40)} {how}" for (column, how), names in broken.items()]
    remedy = (
        "which would spoil the model of all nodes; compare them with `fogctl data stats`, then correct the files, "
        "choose other nodes with --node or nodes.select.names, or leave the column out with data.ignore. "
        f"If the values are right, run `fogctl node set NODE --label {data.name}=sound`, and start again"
    )
    return f"{'; '.join(findings[:4])}, {remedy}" if findings else None


def reference_summaries(summaries: Mapping[str, ExampleSummary]) -> dict[str, ExampleSummary]:
    """Return those by which `broken_node_problem` judges all nodes, without their largest parts."""
    judges = [(name, each) for name, each in sorted(summaries.items()) if each.moments][: _MAX_COMPARED + 1]
    return {name: replace(each, vocabulary=UNSET, file_order=UNSET, other_datasets=()) for name, each in judges}


def _describe(summary: ExampleSummary, data: Data) -> _Node:
    moments = summary.moments
    assert moments
    counts = [column.rows for column in summary.columns or ()] or [moments.value_count] * len(moments.mean)
    parts = [*zip(summary.features, moments.mean, moments.m2, counts, strict=False)]
    parts += zip([data.label or "the label"], moments.target_mean, moments.target_m2, [moments.rows], strict=False)
    rows = [*map(sum, zip(*summary.class_counts.values(), strict=False))] or [1] * len(summary.classes)
    classes = zip(summary.classes or map(str, range(len(rows))), rows, strict=False)
    return _Node(
        {name: _Column(mean, sqrt(m2 / count)) for name, mean, m2, count in parts if count},
        {name: count / sum(rows) for name, count in classes if count},
    )


def _faults(node: _Node, other: _Node) -> dict[str, str] | None:
    """Return what is wrong with each broken column, or None if the nodes have different classes or kinds of machine."""
    shares = [(share, other.class_shares.get(name, 0.0)) for name, share in node.class_shares.items()]
    if any(share > 100 * other_share for share, other_share in shares):
        return None
    has_other_mix = bool(shares) and sum(map(min, shares)) < 0.6
    pairs = {name: (column, other.columns.get(name, column)) for name, column in node.columns.items()}
    apart = {name: (column, usual) for name, (column, usual) in pairs.items() if column.is_apart(usual)}
    allowed = len(pairs) // 10  # in a wide table, some columns always differ
    if len(apart) == 2 and not has_other_mix:
        (first, usual_first), (second, usual_second) = apart.values()
        is_crossed = not (first.is_apart(usual_second) or second.is_apart(usual_first))
        if is_crossed and first.is_steady and second.is_steady and _has_other_size(first, second):
            return dict.fromkeys(apart, "seems to be swapped with another column")
    faults, is_alike = {}, len(apart) <= 1 + allowed
    for name, (column, usual) in apart.items():
        if usual.is_constant or abs(usual.mean) < usual.deviation / 2:  # it has no typical size
            continue
        words = split_words(name)
        fault = _gross_fault(column, usual, has_classes=len(shares) > 1)
        if not fault and is_alike and usual.is_steady and not (has_other_mix or suggests_setting(words)):
            fault = _slight_fault(column, usual, is_temperature=bool(_TEMPERATURE.search(words)))
        if fault:
            faults[name] = fault
    other_sizes = sum(_has_other_size(*pair) for name, pair in apart.items() if name not in faults)
    return faults if is_alike or (faults and other_sizes <= allowed) else None


def _has_other_size(one: _Column, other: _Column, factor: float = 3) -> bool:
    return max(one.size, other.size) > factor * min(one.size, other.size)


def _gross_fault(column: _Column, usual: _Column, has_classes: bool) -> str | None:
    """Say what is wrong with a column, if not even a somewhat different machine would explain it."""
    if column.size > 10 * usual.size and 2 * column.deviation < usual.deviation:
        return "is stuck"
    if column.is_steady and not column.is_constant and _has_other_size(column, usual, 300):
        return "seems to be in another unit"
    # Without classes, a rare state of the machine would look the same.
    is_noise = has_classes and usual.is_steady and not column.is_steady and column.deviation > 50 * usual.size
    return "varies wildly" if is_noise else None


def _slight_fault(column: _Column, usual: _Column, is_temperature: bool) -> str | None:
    """Say what is wrong with a column, given that the nodes are alike in everything else."""
    is_far = abs(column.mean - usual.mean) > (5 if column.size < usual.size / 100 else 10) * usual.deviation
    is_dead = column.is_constant or (not column.is_steady and 10 * column.deviation < usual.deviation)
    if is_dead and (is_far or (is_temperature and usual.deviation > 1)):
        return "is stuck"
    small, large = sorted((column, usual), key=lambda each: each.size)
    for factor, offset in _TEMPERATURE_UNITS if is_temperature else ():
        error = abs(small.mean * factor + offset - large.mean)
        if 0.75 * large.deviation < small.deviation * factor < 1.33 * large.deviation and error < large.deviation:
            return "seems to be in another unit"
    return None
