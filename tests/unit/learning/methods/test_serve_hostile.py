"""The tasks of a chain under messages that are forged, late, repeated or of the wrong size, and under requests that are too large."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from fog_common.runtime.machine import Delivered
from fog_common.runtime.serving_events import Deployed
from fog_common.wire.serving.deployment import Deployment, Release
from fog_common.wire.serving.split import NodeSplit, SegmentChain
from fog_learning.methods.serve import chains, segment, split_entry
from fog_learning.serving.inference.messages import InferRefusal
from fog_learning.serving.inference.split_messages import FLIGHTS, WHOLE, Declined, LinkPing, LinkPong, Onward, PackedRows, RowEnds, Scores
from support.chain import BLOCKS, CHAIN, ENTRY, FIRST, LAST, SPARE, HandChain, answers, rows_request
from support.few import draws

REQUEST = rows_request(rows=2)
OPERATOR = "ann~1"
ZEROS = RowEnds(bytes([WHOLE] * 2), bytes(24))


def on_its_way(**plan: Any) -> tuple[HandChain, int, Onward]:
    chain = HandChain(**plan)
    (ticket,) = chain.ask(REQUEST)
    return chain, ticket, chain.letters[-1][1].message


@pytest.mark.parametrize("sender", [SPARE, OPERATOR, "entry-other"])
def test_only_the_segments_of_its_chain_end_a_flight(sender: str) -> None:
    chain, ticket, onward = on_its_way()
    for message in (Scores(onward.flight, ZEROS), Declined(onward.flight, "no"), LinkPong(0, 10**9), LinkPing(1), onward):
        assert chain.step(ENTRY, Delivered(sender, message)) == []
    assert not chain.replies
    chain.flow()
    assert answers(REQUEST, chain.replies[ticket])


@pytest.mark.parametrize(
    "ended",
    [RowEnds(), RowEnds(b"\2", bytes(12)), RowEnds(b"\2\0", bytes(12)), RowEnds(b"\2\2", bytes(23)), RowEnds(b"\2\11", bytes(24))],
    ids=["none", "few", "open", "short", "unknown"],
)
@pytest.mark.parametrize("fallback", [True, False])
def test_scores_that_do_not_fit_cost_no_request(ended: RowEnds, fallback: bool) -> None:
    chain, ticket, onward = on_its_way(fallback=fallback)
    chain.letters.clear()
    chain.step(ENTRY, Delivered(LAST, Scores(onward.flight, ended)))
    assert (ticket in chain.replies) == fallback
    chain.wait(1.0)
    assert answers(REQUEST, chain.replies[ticket])


def test_repeated_and_late_scores_answer_no_other_request() -> None:
    chain, first, _ = on_its_way()
    (scores,) = chain.flow(lost=Scores)
    chain.step(ENTRY, *[Delivered(LAST, scores)] * 2)
    for incarnation in (1, 2):
        (ticket,) = chain.ask(other := rows_request(incarnation, rows=2))
        chain.step(ENTRY, Delivered(LAST, scores), Delivered(LAST, Declined(scores.flight, "late")))
        assert ticket not in chain.replies
        chain.flow()
        assert answers(other, chain.replies[ticket]) and answers(REQUEST, chain.replies[first])
        chain.start(ENTRY, 2)
        chain.flow()


def test_an_overtaken_word_of_a_segment_does_not_count() -> None:
    chain = HandChain(fallback=False)
    chain.step(ENTRY, Delivered(LAST, LinkPong(0, 1)))
    assert chain.ask(REQUEST) and isinstance(chain.letters[0][1].message, Onward)


def test_a_segment_neither_asks_nor_answers() -> None:
    chain = HandChain()
    assert chain.step(ENTRY, Delivered(SPARE, REQUEST)) == chain.step(FIRST, Delivered(ENTRY, REQUEST)) == []
    assert chain.step(ENTRY, Delivered(OPERATOR, REQUEST))


FORGERIES: dict[str, Callable[[Onward], tuple[str, Onward]]] = {
    "of another entry": lambda onward: ("entry-other", onward),
    "of a later segment": lambda onward: (LAST, onward),
    "another chain": lambda onward: (ENTRY, replace(onward, chain=7)),
    "no rows": lambda onward: (ENTRY, replace(onward, rows=PackedRows(0, "plain", b""))),
    "more rows": lambda onward: (ENTRY, replace(onward, rows=replace(onward.rows, count=2**53))),
    "another coding": lambda onward: (ENTRY, replace(onward, rows=replace(onward.rows, coding="int8"))),
    "ends on the first hop": lambda onward: (ENTRY, replace(onward, ended=RowEnds(b"\1\0\0", bytes(12)))),
}


@pytest.mark.parametrize("forgery", FORGERIES)
def test_a_segment_declines_rows_that_do_not_fit(forgery: str) -> None:
    chain, _, onward = on_its_way()
    sender, forged = FORGERIES[forgery](onward)
    assert [type(each) for each in chain.step(FIRST, Delivered(sender, forged))] == [Declined] and chain.sent[-1].to == sender


def test_a_flood_of_flights_fills_no_segment() -> None:
    chain, _, onward = on_its_way()
    sent = chain.step(FIRST, *[Delivered(ENTRY, onward)] * 200)
    assert sum(isinstance(each, Onward) for each in sent) == 2 * FLIGHTS + 1 and len(sent) == 200


@pytest.mark.parametrize("deadline_s", [10.0, 1.6])
def test_a_chain_that_says_it_is_ready_and_never_answers_costs_no_request(deadline_s: float) -> None:
    chain = HandChain()
    for seed in range(12):
        (ticket,) = chain.ask(request := rows_request(seed, deadline_s=deadline_s))
        chain.wait(40.0, lost=Scores)
        assert answers(request, chain.replies[ticket])
    assert sum(isinstance(send.message, Scores) for send in chain.sent) == 12


def test_a_deadline_that_nothing_could_keep_takes_the_chain_from_no_other_request() -> None:
    chain = HandChain()
    chain.ask(rows_request(deadline_s=1e-6))
    scores = chain.flow(lost=Scores)
    chain.wait(0.5)
    assert chain.ask(REQUEST) and scores and isinstance(chain.letters[0][1].message, Onward)


def test_each_letter_to_a_silent_task_is_bounded() -> None:
    chain, _, onward = on_its_way(fallback=False)
    chain.step(FIRST, Delivered(SPARE, onward), Delivered(SPARE, LinkPing(1)))
    chain.ask(*map(rows_request, range(100)))
    chain.wait(30.0, lost=Scores)
    assert {type(send.message) for send in chain.sent} == {Onward, Scores, Declined, LinkPing, LinkPong}
    assert all(0 < send.newest <= 2 * FLIGHTS for send in chain.sent)


def test_nan_and_infinity_cost_only_their_own_request() -> None:
    requests = [rows_request(seed, 2, first) for seed, first in enumerate((None, None, float("nan"), 3e38, float("inf"), None))]
    replies = HandChain(fallback=False).all(requests)
    assert [answers(*pair) or pair[1].reason for pair in zip(requests, replies, strict=True)] == [True, True, "bad_input", True, "bad_input", True]


@pytest.fixture
def small_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    """A message holds the first activations of ten rows."""
    for module in (chains, segment, split_entry):
        monkeypatch.setattr(module, "MAX_TENSOR_BYTES", 4100)


@pytest.mark.usefixtures("small_messages")
def test_a_batch_is_no_larger_than_a_message() -> None:
    requests = [rows_request(seed, 3) for seed in range(12)]
    assert all(map(answers, requests, HandChain(fallback=False).all(requests)))


@pytest.mark.usefixtures("small_messages")
@pytest.mark.parametrize("fallback", [True, False])
def test_a_request_that_no_message_holds_is_computed_alone_or_refused(fallback: bool) -> None:
    requests = [rows_request(0), rows_request(1, 11), rows_request(2, 400), rows_request(3)]
    replies = HandChain(fallback=fallback).all(requests)
    assert [answers(*pair) or pair[1].reason for pair in zip(requests, replies, strict=True)] == [True, fallback or "too_large", "too_large", True]


@pytest.mark.usefixtures("small_messages")
def test_a_queue_full_of_such_requests_is_refused_one_by_one() -> None:
    replies = HandChain(fallback=False, queue_requests=2000).all([REQUEST, *[rows_request(1, 11)] * 1200])
    assert all(isinstance(reply, InferRefusal) and reply.reason == "too_large" for reply in replies[1:])


SMALL = st.integers(0, 3)
ENDS = st.builds(lambda ends, scores: RowEnds(bytes(ends), bytes(12 * scores)), st.lists(st.integers(0, 5), max_size=3), SMALL)
ROWS = st.builds(
    lambda count, coding, each: PackedRows(count, coding, b"\xff" * count * each),
    SMALL,
    st.sampled_from(["plain", "float16", "int8", "bytes", "coded"]),
    st.sampled_from([16, 24, 32, 64, 96, 104, 192, 384]),
)
MESSAGES = st.one_of(
    st.builds(Onward, st.just(CHAIN.key), SMALL, ROWS, ENDS | st.just(RowEnds())),
    st.builds(Scores, SMALL, ENDS),
    st.builds(Declined, SMALL, st.sampled_from(["", "\x1b"])),
    st.builds(LinkPing, SMALL, st.binary(max_size=1)),
    st.builds(LinkPong, SMALL, SMALL, st.sampled_from([(), (CHAIN.key,)])),
)


@settings(max_examples=draws(40))
@given(st.booleans(), st.lists(st.tuples(st.permutations([ENTRY, FIRST, LAST, SPARE]), MESSAGES), max_size=12))
def test_no_message_of_a_task_makes_another_raise_or_leaves_a_request_without_its_end(fallback: bool, letters: list[Any]) -> None:
    chain, ticket, onward = on_its_way(fallback=fallback)
    for (sender, to, *_), message in letters:
        chain.step(to, Delivered(sender, replace(message, flight=onward.flight + message.flight) if hasattr(message, "flight") else message))
    chain.wait(10.0)
    assert ticket in chain.replies


def test_a_version_counts_as_loaded_until_its_last_flight_has_landed() -> None:
    """The coordinator drops its chains when a rollout has ended."""
    chain, ticket, _ = on_its_way()
    alone = NodeSplit((SegmentChain(ENTRY, 2),), (0, 1, 2, 3), (0, 1, 2, 3))
    chain.step(ENTRY, Deployed(Deployment("m", Release(2, BLOCKS.export, split=alone), task=ENTRY)))
    state = chain.machines[ENTRY].serving()
    assert (state.answering, state.loaded) == (2, (1, 2))
    chain.flow()
    assert answers(REQUEST, chain.replies[ticket]) and chain.machines[ENTRY].serving().loaded == (2,)
