"""The stages of a verdict."""

import pytest

from fog_common.wire.serving.verdicts import GivenVerdict, Outcome, VerdictReceipt
from fog_coordinator.alarms.verdict_state import Answered, DiskChanged, PassedOver, Served, VerdictState

KEY = "1:e"


def state(stage, verdict="normal"):
    given = GivenVerdict(alarm=1, model="m", episodes=("e",), verdict=verdict, since=0, at=10, user="anna")
    return VerdictState(given, stage, version=5 if stage in ("learned", "test") else 0)


@pytest.mark.parametrize(
    ("before", "event", "after"),
    [
        (state("sent"), Answered(11, VerdictReceipt(KEY, 10)), "stored"),
        (state("sent"), Answered(11, VerdictReceipt(KEY, 10, "no")), "refused"),
        (state("sent"), Answered(11, VerdictReceipt(KEY, 9)), "sent"),
        (state("learned"), Answered(11, VerdictReceipt(KEY, 10)), "learned"),
        (state("stored"), Served(5, True, Outcome(KEY, 10, "learned")), "learned"),
        (state("stored"), Served(5, True, Outcome(KEY, 9, "learned")), "stored"),
        (state("learned"), Served(4, True, None), "rolled_back"),
        (state("learned"), Served(6, False, None), "stored"),
        (state("test", "fault"), Served(4, False, None), "test"),
        (state("stored"), PassedOver("no_evidence"), "no_evidence"),
        (state("stored", "fault"), PassedOver("unteachable"), "test"),
        (state("sent"), PassedOver("no_evidence"), "sent"),
        (state("lost"), DiskChanged(), "sent"),
    ],
)
def test_an_event_moves_only_the_stages_that_it_concerns(before, event, after):
    assert before.step(event, has_evidence=True).stage == after


@pytest.mark.parametrize(("before", "after"), [("sent", "lost"), ("conflict", "lost"), ("learned", "learned")])
def test_only_a_verdict_that_still_waits_is_lost_with_its_evidence(before, after):
    assert state(before).step(DiskChanged(), has_evidence=False).stage == after
