"""Finds a node whose broken column would spoil the model of all, from the moments that the job's scale needs anyway.

Being different is no fault. A node is judged only by nodes that resemble it in their other columns, and only a
difference that looks like a defect counts: a stuck value, another unit, or noise of another order of magnitude.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from math import hypot, sqrt
from typing import Final, NamedTuple

from fog_common.wire.data.inputs import ExampleSummary
from fog_common.wire.data.name_words import split_words, suggests_setting
from fog_common.wire.text import format_list, printable

_MAX_COMPARED: Final = 12
_MAGNITUDE: Final = 50
_CONVERSIONS: Final = ((1.8, 32.0), (1.0, 273.15), (10.0, 0.0), (14.5, 0.0), (25.4, 0.0))
"""The factor and offset from °C to °F and to K, to tenths, from bar to psi, and from inches to mm."""
_OTHER_UNIT: Final = "seems to be in another unit"


class _Column(NamedTuple):
    mean: float
    deviation: float

    @property
    def size(self) -> float:
        return hypot(*self)

    @property
    def is_constant(self) -> bool:
        return self.deviation <= 1e-7 * abs(self.mean)


class _Node(NamedTuple):
    columns: dict[str, _Column]
    class_shares: dict[str, float]


def broken_node_problem(summaries: Mapping[str, ExampleSummary], label: str) -> str | None:
    """Return which nodes have a broken column and what to do, or None. It quotes no value."""
    nodes = {name: _describe(summary, label) for name, summary in sorted(summaries.items()) if summary.moments}
    broken: dict[tuple[str, str], list[str]] = {}
    for name, node in nodes.items():
        others = [other for other in nodes.values() if other is not node][:_MAX_COMPARED]
        verdicts = [faults for other in others if (faults := _faults(node, other)) is not None]
        for fault, count in Counter(fault for faults in verdicts for fault in faults.items()).items():
            if 2 * count > len(verdicts):
                broken.setdefault(fault, []).append(name)
    findings = [f"on {format_list(names)}, {printable(column, 40)} {how}" for (column, how), names in broken.items()]
    remedy = (
        "which would spoil the model of all nodes; compare them with `fogctl data stats`, then correct the files, "
        "choose the sound nodes with --node or nodes.select.names, or leave the column out with data.ignore"
    )
    return f"{'; '.join(findings[:4])}, {remedy}" if findings else None


def _describe(summary: ExampleSummary, label: str) -> _Node:
    moments = summary.moments
    assert moments
    counts = [column.rows for column in summary.columns or ()] or [moments.value_count] * len(moments.mean)
    parts = [*zip(summary.features, moments.mean, moments.m2, counts, strict=False)]
    parts += zip([label], moments.target_mean, moments.target_m2, [moments.rows], strict=False)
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
    faults, unlike = {}, 0
    for name, column in node.columns.items():
        usual = other.columns.get(name, column)
        smaller, larger = sorted((column.deviation, usual.deviation))
        is_apart = abs(column.mean - usual.mean) > 2 * larger or 0 < 5 * smaller < larger
        if (column.is_constant and usual.is_constant) or not (is_apart or column.is_constant):
            continue
        may_differ = has_other_mix or suggests_setting(split_words(name))
        if fault := _fault(column, usual, may_differ):
            faults[name] = fault
        elif is_apart and not _fault(usual, column, may_differ):
            unlike += 1
    is_other_size = [*faults.values()].count(_OTHER_UNIT) > max(1, len(node.columns) / 3)
    return None if is_other_size or 4 * unlike >= len(node.columns) else faults


def _fault(column: _Column, usual: _Column, may_differ: bool) -> str | None:
    """Say what is wrong with a column, if anything. With `may_differ`, it must also be of another size."""
    is_flag = 0 <= usual.mean <= 1 and 5 * usual.deviation**2 > usual.mean * (1 - usual.mean)
    if usual.is_constant or (is_flag and column in ((0, 0), (1, 0))):
        return None
    distance = abs(column.mean - usual.mean)
    is_beyond = distance > 10 * usual.deviation and column.size > (10 if may_differ else 1) * usual.size
    often_rests = column.mean == 0 and distance < 2 * usual.deviation
    if column.is_constant and not is_beyond:
        return None if may_differ or often_rests else "is stuck"
    if is_beyond and 20 * column.deviation < usual.deviation:
        return "is stuck"
    small, large = sorted((column, usual), key=lambda each: each.size)
    ratio = large.size / small.size
    is_scaled = ratio > _MAGNITUDE and 0.5 < large.deviation / small.deviation / ratio < 2
    for factor, offset in () if may_differ else _CONVERSIONS:
        error = abs(small.mean * factor + offset - large.mean)
        if 0.75 < large.deviation / small.deviation / factor < 1.33 and error < min(large.deviation, distance / 4):
            if offset:
                return f"{_OTHER_UNIT} of temperature"
            is_scaled = True
    if is_scaled and abs(small.mean) > small.deviation / 2:
        return _OTHER_UNIT
    is_noise = column.deviation > _MAGNITUDE * (1 if abs(usual.mean) > usual.deviation else 10) * usual.size
    return "varies wildly" if is_noise else None
