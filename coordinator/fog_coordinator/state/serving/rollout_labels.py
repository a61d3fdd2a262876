"""The gate on labels, which tests a new version again and again as labels arrive, and yet keeps its level.

Each test is a sign test on the sum of the nodes' counts. The tests share `LabelGate.significance`: each one is charged
the chance that it passes a version that is no better, and the charges never add up to more. This holds however the
tests' examples overlap. That matters, because the counts are no running sum: a node compares only its newest examples,
labels are corrected, and nodes come and go.

When a test is due depends only on the numbers of examples and labels. If it depended on which version is ahead, the
gate would pick its lucky moments, and the charges would be too low.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Mapping
from statistics import NormalDist
from typing import Final

from msgspec import Struct

from fog_common.ids import Id
from fog_common.wire.api.rollouts import LabelGate, LabelVerdict
from fog_common.wire.serving.monitoring import MAX_COMPARED_ROWS, CaptureState, LabelCounts
from fog_common.wire.types import MAX_SAFE_INTEGER, FleetItemsBy, NonNegativeInt, Ratio
from fog_coordinator.state.serving.rollout_gates import (
    chance_of_passing,
    label_gate_results,
    next_test_level,
    sign_test,
    sum_label_counts,
)

GROWTH: Final = 1.5
"""The factor by which the compared examples grow from one test to the next."""
MAX_TESTS: Final = 16
"""A version that is still undecided after this many tests is rejected."""
WORTHWHILE_GAIN: Final = 0.03
"""A version is rejected once this gain in accuracy is ruled out. See `worthwhile_gain` for accurate models."""
MIN_WORTHWHILE_GAIN: Final = 0.015
LARGE_GAIN: Final = 0.05
"""A loop keeps an undecided version for as long as it may have this gain, even if it could train another."""
RULED_OUT_Z: Final = 2.58
"""A gain is ruled out if the measured one is this many standard errors below it, which has a chance of 0.5 %."""
WORSE_NODE_LEVEL: Final = 0.01
"""The most often that a test names any node as worse, if the versions are equally good on all of them."""
DEFAULT_HELD_OUT_SHARE: Final = 0.2
"""The share of the labels that is assumed to be held out, until the nodes have enough labels to tell."""
_PRIOR_ROWS: Final = 25
"""The weight of an assumption, as a number of examples. It steadies the estimates that rest on few labels."""


class NodeLabels(Struct, frozen=True):
    """One node's comparison of the two versions, and how many labels the node had received by then."""

    counts: LabelCounts
    labels_total: NonNegativeInt = 0

    def labels_since(self, earlier: NodeLabels) -> int:
        was_store_erased = self.labels_total < earlier.labels_total
        return self.labels_total if was_store_erased else self.labels_total - earlier.labels_total


class LabelTests(Struct, frozen=True, omit_defaults=True):
    """The tests that one version has had against another, in one rollout or in several."""

    count: NonNegativeInt = 0
    spent: Ratio = 0.0
    """The sum of the tests' charges, as a share of the significance."""
    significance: Ratio = 0.0
    """The gate's significance in the last test."""
    level: Ratio = 0.0
    """The p-value that the last test needed."""
    counts: LabelCounts = LabelCounts()
    """The counts of the last test."""

    def after_test(self, gate: LabelGate, counts: LabelCounts) -> LabelTests:
        """Return the record after a test of these counts. Repeating the last test is free, as its result is known."""
        if counts == self.counts and gate.significance == self.significance:
            return self
        level = next_test_level(gate, self.spent)
        charge = chance_of_passing(counts.only_new + counts.only_old, level)
        return LabelTests(self.count + 1, self.spent + charge / gate.significance, gate.significance, level, counts)

    def verdict(self, gate: LabelGate) -> LabelVerdict:
        """Return the result of the last test."""
        if all(result.passed for result in label_gate_results(gate, self.counts, self.level)):
            return "passed"
        if self.count >= MAX_TESTS or is_gain_ruled_out(self.counts, worthwhile_gain(self.counts)):
            return "rejected"
        return "undecided"

    def rejection_reason(self) -> str:
        gain = worthwhile_gain(self.counts)
        if sign_test(self.counts.only_old, self.counts.only_new) <= WORSE_NODE_LEVEL:
            return "it is not clearly better, but worse"
        if is_gain_ruled_out(self.counts, gain):
            return f"it is not clearly better, and gains less than {gain * 100:.2g} points if anything"
        return f"it is not clearly better after {self.count} tests, and more labels cannot count"


LabelsByNode = FleetItemsBy[Id, NodeLabels]


def worthwhile_gain(counts: LabelCounts) -> float:
    """Return the gain in accuracy that is worth waiting for. It is smaller if the old version makes few errors."""
    old_error_rate = 1 - (counts.both + counts.only_old) / max(1, counts.rows)
    return max(MIN_WORTHWHILE_GAIN, min(WORTHWHILE_GAIN, old_error_rate / 3))


def is_gain_ruled_out(counts: LabelCounts, gain: float) -> bool:
    """Whether the counts are implausible for a version that is better by `gain` (Tango's score test)."""
    rows, wins, losses = counts.rows, counts.only_new, counts.only_old
    if not rows:
        return False
    # The likeliest rate of losses, given that gain, is the root of a quadratic equation.
    linear = (2 * rows - wins + losses) * gain - wins - losses
    loss_rate = (math.sqrt(linear**2 + 8 * rows * losses * gain * (1 - gain)) - linear) / (4 * rows)
    standard_error = math.sqrt(rows * (2 * loss_rate + gain * (1 - gain)))
    return wins - losses <= gain * rows - RULED_OUT_Z * standard_error


def find_worse_nodes(nodes: Mapping[str, NodeLabels]) -> dict[str, LabelCounts]:
    """Return the nodes on which the new version is clearly worse. The more nodes there are, the clearer it must be.

    A node is named if equal versions would seldom give any of the nodes such a result. Nodes on which the versions
    rarely disagree cannot give one, so they do not raise the bar for the others.
    """
    nodes_by_disagreements = Counter(node.counts.only_old + node.counts.only_new for node in nodes.values())

    def may_be_chance(p_value: float) -> bool:
        chances = (count * chance_of_passing(tosses, p_value) for tosses, count in nodes_by_disagreements.items())
        return p_value * len(nodes) > WORSE_NODE_LEVEL and sum(chances) > WORSE_NODE_LEVEL

    scores = {name: (node.counts.only_old, node.counts.only_new) for name, node in sorted(nodes.items())}
    p_values = {(old, new): sign_test(old, new) for old, new in set(scores.values()) if old > new}
    suspect = sorted({p_value for p_value in p_values.values() if p_value <= WORSE_NODE_LEVEL})
    clear = set(suspect[: bisect_left(suspect, True, key=may_be_chance)])
    return {name: nodes[name].counts for name, score in scores.items() if p_values.get(score) in clear}


def held_out_share(captures: Iterable[CaptureState]) -> float:
    """Return how many held-out examples one label yields on these nodes."""
    held_out = labelled = 0
    for capture in captures:
        held_out += min(capture.held_out, capture.labelled)
        labelled += capture.labelled
    if held_out:
        return held_out / labelled
    return min(DEFAULT_HELD_OUT_SHARE, 1 / max(1, labelled))


def labels_for(examples: float, share: float) -> int:
    """Return about how many labels yield this many held-out examples, rounded up to two digits."""
    labels = max(1, math.ceil(round(examples / share, 6)))
    unit: int = 10 ** max(0, len(str(labels)) - 2)
    return min(MAX_SAFE_INTEGER, math.ceil(labels / unit) * unit)


def examples_until_next_test(tested: Mapping[str, NodeLabels], now: Mapping[str, NodeLabels], share: float) -> float:
    """Return how many more held-out examples the next test waits for. It is due if that is 0 or less.

    It is due when the compared examples have grown enough. Where they cannot grow, because the nodes drop an old
    example for each new one, it is due when enough labels have arrived to replace them all.

    Args:
        tested: What the nodes reported at the last test.
        now: What they report now.
        share: See `held_out_share`.
    """
    tested_rows = sum(node.counts.rows for node in tested.values())
    new_labels = sum(now[name].labels_since(node) for name, node in tested.items() if name in now)
    until_replaced = tested_rows - new_labels * share
    next_rows = _next_size(tested_rows, MAX_COMPARED_ROWS * len(now))
    if next_rows is None:
        return until_replaced
    return min(until_replaced, next_rows - sum(node.counts.rows for node in now.values()))


def examples_after_next_test(gate: LabelGate, tests: LabelTests, node_count: int) -> int:
    """Estimate how many held-out examples a decision takes beyond those of the next test.

    The estimate is the first test by which a decision is more likely than not. It allows for the chance in the examples
    to come, and for the uncertainty of the gain that was measured so far.
    """
    counts = tests.counts
    lead = counts.only_new - counts.only_old
    disagreement = (counts.only_new + counts.only_old + 1) / (counts.rows + 2)
    gain = lead / (counts.rows + _PRIOR_ROWS)
    gain_variance = disagreement / (counts.rows + _PRIOR_ROWS)
    passing_z = -NormalDist().inv_cdf(max(1e-300, next_test_level(gate, tests.spent)))

    def chance_undecided(rows: int, kept_lead: int, new_rows: int) -> float:
        spread = math.sqrt(new_rows * disagreement + new_rows**2 * gain_variance)
        future_lead = NormalDist(kept_lead + new_rows * gain, spread)
        standard_error = math.sqrt(rows * disagreement)
        rejected_below = worthwhile_gain(counts) * rows - RULED_OUT_Z * standard_error
        return future_lead.cdf(passing_z * standard_error + 1) - future_lead.cdf(rejected_below)

    rows = counts.rows
    steps: list[int] = []
    undecided = 1.0
    while undecided > 0.5 and tests.count + len(steps) < MAX_TESTS:
        if (next_rows := _next_size(rows, MAX_COMPARED_ROWS * node_count)) is None:
            steps.append(rows)
            undecided *= chance_undecided(rows, 0, rows)
        else:
            steps.append(next_rows - rows)
            rows = next_rows
            undecided = chance_undecided(rows, lead, rows - counts.rows)
    return sum(steps[1:])


def total_counts(nodes: Mapping[str, NodeLabels]) -> LabelCounts:
    return sum_label_counts(node.counts for node in nodes.values())


def _next_size(rows: int, capacity: int) -> int | None:
    """Return the size of the test after one of `rows` examples, or None if the nodes cannot compare many more."""
    size = min(capacity, math.ceil(rows * GROWTH))
    return size if size >= 1.1 * rows else None
