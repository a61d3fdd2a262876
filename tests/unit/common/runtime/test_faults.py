"""Rounds that a task loses to failing ops."""

from __future__ import annotations

from fog_common.wire.control.op_failures import MAX_REASON_LENGTH, OpFailure, OpFailureTracker


def test_a_round_counts_once_however_often_its_op_fails():
    faults = OpFailureTracker()
    for round_ in (1, 1, 2):
        faults.record_failure("train", round_, "no rows")
    assert faults.worst_failure == OpFailure(2, "no rows", never_succeeded=True)


def test_a_round_whose_op_succeeds_later_is_not_lost():
    faults = OpFailureTracker()
    faults.record_failure("train", 1, "no rows")
    faults.record_success("train", 1)
    assert faults.worst_failure is None
    faults.record_failure("train", 2, "no rows")
    faults.record_success("train", 3)
    assert faults.worst_failure == OpFailure(1, "no rows", never_succeeded=False)


def test_the_op_that_fails_most_often_is_the_reason():
    faults = OpFailureTracker()
    faults.record_success("train", 1)
    for round_ in (1, 2):
        faults.record_failure("evaluate", round_, "no held-out rows")
    faults.record_failure("train", 2, "no rows")
    assert faults.worst_failure == OpFailure(2, "no held-out rows", never_succeeded=True)


def test_a_very_long_reason_is_cut_to_one_short_line():
    faults = OpFailureTracker()
    faults.record_failure("train", 1, "train: no such kernel\n" + "  at some place\n" * 1000)
    assert faults.worst_failure is not None
    assert (
        faults.worst_failure.reason.startswith("train: no such kernel at some place at")
        and len(faults.worst_failure.reason) == MAX_REASON_LENGTH
    )
