"""Rounds that a task loses to failing ops."""

from __future__ import annotations

from fog_common.wire.control.op_failures import LONGEST_WHY, Faults, OpFault


def test_a_round_counts_once_however_often_its_op_fails():
    faults = Faults()
    for round_ in (1, 1, 2):
        faults.failed("train", round_, "no rows")
    assert faults.worst == OpFault(2, "no rows", always=True)


def test_a_round_whose_op_succeeds_later_is_not_lost():
    faults = Faults()
    faults.failed("train", 1, "no rows")
    faults.ran("train", 1)
    assert faults.worst is None
    faults.failed("train", 2, "no rows")
    faults.ran("train", 3)
    assert faults.worst == OpFault(1, "no rows", always=False)


def test_the_op_that_fails_most_often_is_the_reason():
    faults = Faults()
    faults.ran("train", 1)
    for round_ in (1, 2):
        faults.failed("evaluate", round_, "no held-out rows")
    faults.failed("train", 2, "no rows")
    assert faults.worst == OpFault(2, "no held-out rows", always=True)


def test_a_reason_of_pages_is_one_short_line():
    faults = Faults()
    faults.failed("train", 1, "train: no such kernel\n" + "  at some place\n" * 1000)
    assert faults.worst is not None
    assert faults.worst.why.startswith("train: no such kernel at some place at") and len(faults.worst.why) == LONGEST_WHY
