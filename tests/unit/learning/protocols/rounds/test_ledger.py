"""The ledger of rounds: what is rated, what leaves, in which order."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from fog_common.runtime.machine import Blob, CloseRound, Finish, ReportMetric, RoundRecord
from fog_learning.core.round_log import RoundLog
from fog_learning.job.sections import Evaluation


def ledger(rounds: int = 5, **evaluation: object) -> RoundLog:
    return RoundLog(rounds, Evaluation(**evaluation))  # type: ignore[arg-type]


def record(number: int) -> RoundRecord:
    return RoundRecord(number, float(number), 2, 20, {"loss": 1.0 / number})


def closed(commands: list[object]) -> list[int]:
    return [command.record.round for command in commands if isinstance(command, CloseRound)]


def test_rounds_are_counted_from_one_and_the_round_after_the_last_is_shown_as_the_last():
    book = ledger(2)
    assert [book.open(), book.is_last_round, book.open(), book.is_last_round, book.open(), book.displayed_round] == [
        1,
        False,
        2,
        True,
        3,
        2,
    ]


def test_every_k_th_round_and_the_last_are_rated_where_the_job_says():
    assert [number for number in range(7) if ledger(5, every=2).is_evaluated_centrally(number)] == [2, 4, 5, 6]
    assert not any(ledger(5, where="none").is_evaluated(number) for number in range(7))
    federated = ledger(5, where="federated")
    assert federated.is_evaluated(1) and not federated.is_evaluated_centrally(1)


def test_a_round_that_is_to_be_rated_leaves_with_its_rating():
    book = ledger()
    assert book.close(record(1), rate=True) == []
    assert book.awaits_evaluation(1) and book.latest_metrics == {}
    commands = book.record_evaluation(1, {"accuracy": 0.5})
    assert closed(commands) == [1]
    assert ReportMetric("accuracy", 0.5) in commands
    assert book.latest_metrics == {"loss": 1.0, "accuracy": 0.5}
    assert book.record_evaluation(1, {"accuracy": 0.9}) == [], "a second rating of the same round"


def test_a_round_whose_rating_came_early_waits_for_the_older_one():
    book = ledger()
    book.close(record(1), rate=True)
    assert closed(book.close(record(2))) == []
    assert closed(book.record_evaluation(1, {"accuracy": 0.1})) == [1, 2]


@given(st.permutations(range(1, 9)), st.sets(st.integers(1, 8)))
def test_rounds_leave_in_order_and_once_whatever_the_order_of_their_ratings(order: list[int], unrated: set[int]):
    book, left = ledger(8), []
    for number in range(1, 9):
        left += closed(book.close(record(number), rate=number not in unrated))
    for number in order:
        left += closed(book.record_evaluation(number, {"accuracy": number / 10}))
    assert left == list(range(1, 9))
    assert not book.unrated and not book.rated
    assert book.newest is not None and book.newest.round == 8


def test_a_round_that_is_asked_for_again_lets_those_before_it_leave():
    book = ledger()
    book.close(record(1), rate=True)
    book.close(record(2))
    assert closed(book.reopen(1, 9.0)) == [2] and book.awaits_evaluation(1)
    assert closed(book.record_evaluation(1, {"accuracy": 0.2})) == [1]


def test_the_end_hands_in_the_newest_numbers_or_says_why_there_are_none():
    book, weights = ledger(1), Blob("0" * 64, 8)
    book.close(record(1))
    assert book.finish(weights) == [Finish({"weights": weights}, {"loss": 1.0})] and book.over
    other = ledger()
    assert other.fail("no trainer is left") == [Finish(why="no trainer is left")] and other.over


# -- models that are kept ---------------------------------------------------------------------


def rated(book: RoundLog, accuracies: list[float | None], without: tuple[int, ...] = ()) -> list[int]:
    """Rounds whose models are kept after these ratings. without: rounds that have no whole model."""
    for number, accuracy in enumerate(accuracies, 1):
        book.close(record(number), rate=True, weights=None if number in without else Blob(f"w{number}", 1))
        book.record_evaluation(number, {} if accuracy is None else {"accuracy": accuracy})
    assert not book.held
    assert all(ref == Blob(f"w{number}", 1) for number, ref in book.kept.items())
    return sorted(book.kept)


def test_the_first_of_the_best_models_is_kept():
    nan = float("nan")
    best = {"judge": "accuracy"}
    assert rated(RoundLog(9, Evaluation(), **best), [0.2, 0.7, 0.7, None, nan, 0.3]) == [2]
    assert rated(RoundLog(9, Evaluation(), **best), [nan, 0.1]) == [2]
    assert rated(RoundLog(9, Evaluation(), **best, more=False), [0.2, 0.7, 0.1]) == [3]
    assert rated(RoundLog(9, Evaluation(), **best), [0.2, 0.7, 0.3], without=(2,)) == [3]
    assert rated(RoundLog(3, Evaluation(), **best), [0.2, 0.3, 0.7]) == [], "the last model is the result"


def test_every_k_th_model_stays_beside_the_best():
    assert rated(RoundLog(9, Evaluation(keep_every=2)), [0.2] * 5) == [2, 4]
    assert rated(RoundLog(9, Evaluation(keep_every=2), judge="accuracy"), [0.2, 0.3, 0.4, 0.1]) == [2, 3, 4]


def test_the_worth_of_sources_is_a_number_of_the_round_and_no_gauge_of_the_root():
    book = ledger()
    book.close(record(1), rate=True)
    left, *measured = book.record_evaluation(1, {"accuracy": 0.5, "adds/0": 0.1, "share/0": 1.0})
    assert isinstance(left, CloseRound) and left.record.numbers == {
        "loss": 1.0,
        "accuracy": 0.5,
        "adds/0": 0.1,
        "share/0": 1.0,
    }
    assert measured == [ReportMetric("accuracy", 0.5)]
