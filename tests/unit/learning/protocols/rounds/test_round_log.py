"""Tests of the round log: which rounds are evaluated, and in which order they are reported."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from fog_common.runtime.machine import Blob, CloseRound, Finish, ReportMetric, RoundRecord
from fog_learning.core.round_log import RoundLog
from fog_learning.job.sections import Evaluation


def new_round_log(rounds: int = 5, **evaluation: object) -> RoundLog:
    return RoundLog(rounds, Evaluation(**evaluation))  # type: ignore[arg-type]


def record(number: int) -> RoundRecord:
    return RoundRecord(number, float(number), 2, 20, {"loss": 1.0 / number})


def closed(commands: list[object]) -> list[int]:
    return [command.record.round for command in commands if isinstance(command, CloseRound)]


def test_rounds_are_counted_from_one_and_the_round_after_the_last_is_shown_as_the_last():
    round_log = new_round_log(2)
    assert [
        round_log.open(),
        round_log.is_last_round,
        round_log.open(),
        round_log.is_last_round,
        round_log.open(),
        round_log.displayed_round,
    ] == [
        1,
        False,
        2,
        True,
        3,
        2,
    ]


def test_every_k_th_round_and_the_last_are_evaluated_where_the_job_says():
    assert [number for number in range(7) if new_round_log(5, every=2).is_evaluated_centrally(number)] == [2, 4, 5, 6]
    assert not any(new_round_log(5, where="none").is_evaluated(number) for number in range(7))
    federated = new_round_log(5, where="federated")
    assert federated.is_evaluated(1) and not federated.is_evaluated_centrally(1)


def test_a_round_to_be_evaluated_is_reported_with_its_evaluation():
    round_log = new_round_log()
    assert round_log.close(record(1), rate=True) == []
    assert round_log.awaits_evaluation(1) and round_log.latest_metrics == {}
    commands = round_log.record_evaluation(1, {"accuracy": 0.5})
    assert closed(commands) == [1]
    assert ReportMetric("accuracy", 0.5) in commands
    assert round_log.latest_metrics == {"loss": 1.0, "accuracy": 0.5}
    assert round_log.record_evaluation(1, {"accuracy": 0.9}) == [], "a second evaluation of the same round"


def test_a_complete_round_waits_for_the_evaluation_of_an_older_one():
    round_log = new_round_log()
    round_log.close(record(1), rate=True)
    assert closed(round_log.close(record(2))) == []
    assert closed(round_log.record_evaluation(1, {"accuracy": 0.1})) == [1, 2]


@given(st.permutations(range(1, 9)), st.sets(st.integers(1, 8)))
def test_rounds_are_reported_once_and_in_order_whatever_the_order_of_evaluations(
    order: list[int], unevaluated: set[int]
):
    round_log, left = new_round_log(8), []
    for number in range(1, 9):
        left += closed(round_log.close(record(number), rate=number not in unevaluated))
    for number in order:
        left += closed(round_log.record_evaluation(number, {"accuracy": number / 10}))
    assert left == list(range(1, 9))
    assert not round_log.unrated and not round_log.rated
    assert round_log.newest is not None and round_log.newest.round == 8


def test_reopening_a_round_reports_the_complete_rounds_that_waited():
    round_log = new_round_log()
    round_log.close(record(1), rate=True)
    round_log.close(record(2))
    assert closed(round_log.reopen(1, 9.0)) == [2] and round_log.awaits_evaluation(1)
    assert closed(round_log.record_evaluation(1, {"accuracy": 0.2})) == [1]


def test_finishing_returns_the_latest_metrics_and_failing_the_reason():
    round_log, weights = new_round_log(1), Blob("0" * 64, 8)
    round_log.close(record(1))
    assert round_log.finish(weights) == [Finish({"weights": weights}, {"loss": 1.0})] and round_log.over
    other = new_round_log()
    assert other.fail("no trainer is left") == [Finish(why="no trainer is left")] and other.over


# -- models that are kept ---------------------------------------------------------------------


def kept_after_evaluations(
    round_log: RoundLog, accuracies: list[float | None], without: tuple[int, ...] = ()
) -> list[int]:
    """Rounds whose models are kept after these evaluations. `without` lists rounds that have no full model."""
    for number, accuracy in enumerate(accuracies, 1):
        round_log.close(record(number), rate=True, weights=None if number in without else Blob(f"w{number}", 1))
        round_log.record_evaluation(number, {} if accuracy is None else {"accuracy": accuracy})
    assert not round_log.held
    assert all(ref == Blob(f"w{number}", 1) for number, ref in round_log.kept.items())
    return sorted(round_log.kept)


def test_the_first_of_the_best_models_is_kept():
    nan = float("nan")
    best = {"judge": "accuracy"}
    assert kept_after_evaluations(RoundLog(9, Evaluation(), **best), [0.2, 0.7, 0.7, None, nan, 0.3]) == [2]
    assert kept_after_evaluations(RoundLog(9, Evaluation(), **best), [nan, 0.1]) == [2]
    assert kept_after_evaluations(RoundLog(9, Evaluation(), **best, more=False), [0.2, 0.7, 0.1]) == [3]
    assert kept_after_evaluations(RoundLog(9, Evaluation(), **best), [0.2, 0.7, 0.3], without=(2,)) == [3]
    assert kept_after_evaluations(RoundLog(3, Evaluation(), **best), [0.2, 0.3, 0.7]) == [], (
        "the last model is the result"
    )


def test_every_k_th_model_stays_beside_the_best():
    assert kept_after_evaluations(RoundLog(9, Evaluation(keep_every=2)), [0.2] * 5) == [2, 4]
    assert kept_after_evaluations(RoundLog(9, Evaluation(keep_every=2), judge="accuracy"), [0.2, 0.3, 0.4, 0.1]) == [
        2,
        3,
        4,
    ]


def test_source_contributions_are_round_metrics_but_not_gauges():
    round_log = new_round_log()
    round_log.close(record(1), rate=True)
    left, *measured = round_log.record_evaluation(1, {"accuracy": 0.5, "adds/0": 0.1, "share/0": 1.0})
    assert isinstance(left, CloseRound) and left.record.numbers == {
        "loss": 1.0,
        "accuracy": 0.5,
        "adds/0": 0.1,
        "share/0": 1.0,
    }
    assert measured == [ReportMetric("accuracy", 0.5)]
