"""The gate on labels in the rollout's state machine, with nodes that report the counts that a test gives them."""

import msgspec
import numpy as np
import pytest
from bench.loop.gate import measure_case
from msgspec.structs import replace
from scipy.stats import binom

from fog_common.wire.api.rollouts import LabelGate, RolloutPolicy
from fog_common.wire.serving.deployment import ServingState
from fog_common.wire.serving.monitoring import CaptureState, LabelCounts, MonitorState
from fog_coordinator.serving.rollout_text import rollout_line
from fog_coordinator.state.serving.rollout import RETEST_DELAY_S, NodeReport, Rollout
from fog_coordinator.state.serving.rollout_gates import chance_of_passing, label_gate_results, sign_test
from fog_coordinator.state.serving.rollout_labels import MAX_TESTS, LabelTests, NodeLabels, find_worse_nodes

AHEAD = LabelCounts(100, 75, 5, 10)
LOST = NodeReport(available=False, lost_at=0.0)


def start(version=2, after=None, **gate):
    rollout = Rollout(1, version, RolloutPolicy(canary=1.0, labels=LabelGate(promote="auto", **gate)), 0.0)
    if after:
        rollout.follow(after)
    rollout.on_exported()
    return rollout


def step(rollout, *nodes, labels_per_example=5, labels=None, elapsed_s=RETEST_DELAY_S):
    """Let each node report its counts, and return the rollout as a restarted coordinator would read it."""
    reports = {}
    for index, counts in enumerate(nodes):
        if counts is LOST:
            reports[f"n{index}"] = LOST
            continue
        labelled = labels or counts.rows * labels_per_example
        capture = CaptureState(labelled=labelled, held_out=labelled // labels_per_example, labels_total=labelled)
        state = ServingState(1, (1, rollout.new_version), {}, rollout.attempt)
        state = replace(state, monitor=MonitorState(None, capture, counts))
        reports[f"n{index}"] = NodeReport(True, state)
    rollout.step(0.0, elapsed_s, reports)
    return msgspec.json.decode(msgspec.json.encode(rollout), type=Rollout)


@pytest.mark.parametrize(
    ("counts", "verdict", "said"),
    [
        (LabelCounts(100, 70, 2, 20), "passed", "m:2 takes over"),
        (AHEAD, "undecided", "m:2 is not yet decided: accuracy 0.850 against 0.800 on 100 held-out labels"),
        (LabelCounts(100, 75, 5, 5), "undecided", "not yet decided"),
        (LabelCounts(100, 75, 0, 7), "undecided", "not yet decided"),  # p = 0.008 would pass a single test
        (LabelCounts(500, 490, 0, 5), "undecided", "not yet decided"),  # one point, but half of the errors
        (LabelCounts(100, 70, 15, 3), "rejected", "not clearly better, but worse"),
        (LabelCounts(500, 400, 0, 0), "rejected", "gains less than 3 points"),
        (LabelCounts(500, 500, 0, 0), "rejected", "gains less than 1.5 points"),
    ],
)
def test_the_gate_has_three_outcomes_and_its_table_agrees(counts, verdict, said):
    rollout = step(start(), counts)
    assert rollout.label_verdict == verdict
    assert said in rollout_line("m", rollout)
    assert all(result.passed for result in label_gate_results(LabelGate(), counts)) == (verdict == "passed")


@pytest.mark.parametrize("broken", [None, LabelCounts(pending=500)])
def test_labels_that_keep_arriving_do_not_prolong_the_wait_for_a_node_that_never_finishes(broken):
    rollout = start()
    for labels in range(500, 510):
        assert not rollout.tested_nodes or labels > 505
        rollout = step(rollout, AHEAD, broken, labels=labels)
    assert rollout.label_tests[2].counts.rows == AHEAD.rows


def test_a_comparison_under_way_says_how_far_it_must_get():
    rollout = step(start(), LabelCounts(19, 10, 0, 9, pending=32), labels=255, elapsed_s=1.0)
    assert "19 held-out labels are compared so far, of the 50 that the first test needs" in rollout_line("m", rollout)


def test_a_slow_node_is_waited_for_while_it_makes_progress():
    rollout = start()
    for rows in range(20):
        rollout = step(rollout, AHEAD, LabelCounts(rows, rows, pending=20 - rows))
    assert not rollout.tested_nodes


@pytest.mark.parametrize("losses", [0, 1_000_000, 1_247_500, 1_250_000, 2_500_000])
def test_the_sign_test_is_exact_for_a_very_large_fleet(losses):
    assert sign_test(2_500_000 - losses, losses) == pytest.approx(binom.cdf(losses, 2_500_000, 0.5), rel=1e-6)


def test_the_missing_examples_are_stated_as_labels_to_give():
    assert step(start(), LabelCounts(20, 15, 1, 2)).labels_needed == 150
    assert step(start(), LabelCounts(20, 15, 1, 2), labels_per_example=40).labels_needed == 1200


def test_the_next_test_comes_after_the_stated_labels_and_not_before():
    rollout = step(start(), AHEAD)
    assert rollout.labels_until_test == 250 < rollout.labels_needed
    rollout = step(rollout, LabelCounts(140, 90, 5, 35))
    assert (rollout.label_verdict, rollout.label_counts, rollout.labels_until_test) == ("undecided", AHEAD, 50)
    assert step(rollout, LabelCounts(150, 100, 5, 35)).label_verdict == "passed"


def test_a_full_node_is_tested_once_per_turnover_until_the_tests_are_used_up():
    rollout = start()
    for labels in range(2500, 2500 * MAX_TESTS + 1, 500):
        assert rollout.label_verdict == "undecided"
        rollout = step(rollout, LabelCounts(500, 300 + labels // 500, 25, 35), labels=labels)
        assert rollout.label_tests[2].count == labels // 2500
    assert rollout.label_verdict == "rejected" and "more labels cannot count" in rollout.reason


@pytest.mark.parametrize(("tosses", "level"), [(0, 0.002), (8, 0.002), (9, 0.002), (75, 0.002), (3000, 1e-5)])
def test_a_test_is_charged_its_exact_chance_of_a_false_pass(tosses, level):
    tails = binom.cdf(np.arange(tosses + 1), tosses, 0.5)
    assert chance_of_passing(tosses, level) == pytest.approx(tails[tails <= level].max(initial=0.0))


def test_any_number_of_tests_stays_within_the_significance():
    tests, total = LabelTests(), 0.0
    for tosses in range(200, 400):
        tests = tests.after_test(LabelGate(), LabelCounts(500, 0, tosses // 2, tosses - tosses // 2))
        total += chance_of_passing(tosses, tests.level)
    assert 0.009 < total <= 0.01 + 1e-12


def test_repeating_a_rollout_continues_its_tests_and_another_version_begins_anew():
    first = step(start(), AHEAD)
    same = step(start(after=first), AHEAD)
    assert same.label_tests == first.label_tests
    other = step(start(3, after=same), AHEAD)
    assert other.label_tests[3] == first.label_tests[2]
    again = step(start(after=other), replace(AHEAD, rows=101))
    assert again.label_tests[2].spent == 2 * first.label_tests[2].spent > 0


def test_another_significance_takes_effect_at_once():
    rollout = step(start(), counts := LabelCounts(100, 75, 0, 7))
    rollout.policy = replace(rollout.policy, labels=LabelGate(significance=0.05))
    assert step(rollout, counts).label_verdict == "passed"


def test_a_node_that_comes_and_goes_causes_neither_a_test_nor_a_rollback():
    rollout = step(start(), AHEAD, AHEAD)
    for _ in range(3):
        rollout = step(rollout, AHEAD, LOST)
        rollout = step(rollout, AHEAD, LabelCounts(10, 0, 0, 10, pending=90))
        rollout = step(rollout, AHEAD, AHEAD)
    assert (rollout.phase, rollout.label_tests[2].count, rollout.label_counts.rows) == ("canary", 1, 200)


def test_a_minimum_that_the_nodes_cannot_reach_is_rejected_at_once():
    assert "compare at most 1000" in step(start(min_labels=1001), AHEAD, AHEAD).reason


def test_a_worse_node_is_named_and_holds_the_promotion_even_while_it_is_away():
    worse = LabelCounts(100, 70, 14, 1)
    rollout = step(start(), LabelCounts(100, 70, 2, 20), worse)
    rollout = step(rollout, LabelCounts(300, 200, 5, 70), LOST)
    assert rollout.awaits_promotion and rollout.worse_nodes == {"n1": worse}
    assert rollout_line("m", rollout).endswith("; it is clearly worse on n1")


def test_a_repeated_test_waits_for_the_node_that_reports_its_labels_last():
    rollout = step(start(), AHEAD, AHEAD)
    better = LabelCounts(400, 250, 10, 110)
    rollout = step(rollout, better, AHEAD, elapsed_s=1.0)
    assert "about to test again" in rollout_line("m", rollout)
    assert list(step(rollout, better, LabelCounts(400, 300, 50, 12)).worse_nodes) == ["n1"]


def test_twelve_equal_nodes_are_seldom_named():
    rng = np.random.default_rng(0)
    fleets = rng.multinomial(200, [0.9, 0.05, 0.05], (1000, 12)).tolist()
    named = [
        find_worse_nodes({f"n{index}": NodeLabels(LabelCounts(200, *node)) for index, node in enumerate(fleet)})
        for fleet in fleets
    ]
    assert sum(map(bool, named)) <= 15


def test_seven_losses_name_a_node_unless_many_others_could_lose_as_clearly():
    worse = {"worse": NodeLabels(LabelCounts(20, 10, 7, 0))}
    agreeing = {f"n{index}": NodeLabels(LabelCounts(20, 15, 1, 3)) for index in range(11)}
    disagreeing = {f"n{index}": NodeLabels(LabelCounts(20, 10, 3, 4)) for index in range(11)}
    assert list(find_worse_nodes(worse | agreeing)) == ["worse"]
    assert not find_worse_nodes(worse | disagreeing)


def test_an_equal_version_seldom_passes_and_a_better_one_is_seldom_rejected():
    equal = measure_case(1, 0.0, 60)
    assert equal["in_the_end"].get("passed", 0) <= 0.02 < equal["naive"]["passed"]
    better = measure_case(1, 0.05, 30)
    assert better["in_the_end"]["passed"] >= 0.96 and better["single_test"]["rejected"] > 0.7
