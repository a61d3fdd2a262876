"""The tasks of a chain under messages that are forged, late, repeated or of the wrong size, and under requests that are
too large.
"""

from __future__ import annotations

from collections.abc import Callable
from math import prod
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from fog_common.runtime.machine import Delivered
from fog_common.runtime.serving_events import Deployed
from fog_common.wire.serving.deployment import Deployment, Release, SessionMemory
from fog_common.wire.serving.split import NodeSplit, SegmentChain
from fog_learning.methods.serve import chain_batches
from fog_learning.serving.inference import split_messages, split_settings
from fog_learning.serving.inference.split_messages import (
    MAX_BATCHES_IN_FLIGHT,
    BatchDeclined,
    ChainResult,
    ExitedRows,
    ForwardedRows,
    LinkPing,
    LinkPong,
    PackedTensor,
    StageOutput,
)
from fog_learning.serving.runtime import block_ops
from support.chain import BLOCKS, CHAIN, ENTRY, FIRST, LAST, SPARE, ManualChain, is_correct_answer, rows_request
from support.few import example_count

REQUEST = rows_request(rows=2)
OPERATOR = "ann~1"


def plain(*shape: int) -> tuple[PackedTensor]:
    return (PackedTensor(shape, "plain", bytes(4 * prod(shape))),)


ZEROS = StageOutput(plain(2, 3))
MALFORMED = {
    "none": StageOutput(),
    "few": StageOutput(plain(1, 3)),
    "wide": StageOutput(plain(2, 4)),
    "twice": StageOutput(2 * plain(2, 3)),
    "short": StageOutput((PackedTensor((2, 3), "plain", bytes(23)),)),
    "rounded": StageOutput((PackedTensor((2, 3), "float16", bytes(12)),)),
    "open": StageOutput((), (ExitedRows(b"\1\0", bytes(12)),)),
    "short exit": StageOutput((), (ExitedRows(b"\1\1", bytes(23)),)),
    "exit of few": StageOutput(plain(1, 3), (ExitedRows(b"\1", bytes(12)),)),
    "unknown exit": StageOutput(plain(1, 3), (ExitedRows(b"\1\11", bytes(12)),)),
    "exited and computed": StageOutput(plain(2, 3), (ExitedRows(b"\1\1", bytes(24)),)),
}


def batch_in_flight(**plan: Any) -> tuple[ManualChain, int, ForwardedRows]:
    chain = ManualChain(**plan)
    (request_id,) = chain.send_requests(REQUEST)
    return chain, request_id, chain.pending_messages[-1][1].message


@pytest.mark.parametrize("sender", [SPARE, OPERATOR, "entry-other"])
def test_only_the_segments_of_its_chain_can_complete_a_batch(sender: str) -> None:
    chain, request_id, forwarded = batch_in_flight()
    for message in (
        ChainResult(forwarded.batch_id, ZEROS),
        BatchDeclined(forwarded.batch_id, "no"),
        LinkPong(0, 10**9),
        LinkPing(1),
        forwarded,
    ):
        assert chain.step(ENTRY, Delivered(sender, message)) == []
    assert not chain.replies
    chain.deliver_all()
    assert is_correct_answer(REQUEST, chain.replies[request_id])


@pytest.mark.parametrize("ended", MALFORMED)
@pytest.mark.parametrize("fallback", [True, False])
def test_a_request_is_still_answered_after_a_malformed_chain_result(ended: str, fallback: bool) -> None:
    chain, request_id, forwarded = batch_in_flight(fallback=fallback)
    chain.pending_messages.clear()
    chain.step(ENTRY, Delivered(LAST, ChainResult(forwarded.batch_id, MALFORMED[ended])))
    assert (request_id in chain.replies) == fallback
    chain.wait(1.0)
    assert is_correct_answer(REQUEST, chain.replies[request_id])


def test_repeated_and_late_scores_answer_no_other_request() -> None:
    chain, first, _ = batch_in_flight()
    (scores,) = chain.deliver_all(dropped_types=ChainResult)
    chain.step(ENTRY, *[Delivered(LAST, scores)] * 2)
    for incarnation in (1, 2):
        (request_id,) = chain.send_requests(other := rows_request(incarnation, rows=2))
        chain.step(ENTRY, Delivered(LAST, scores), Delivered(LAST, BatchDeclined(scores.batch_id, "late")))
        assert request_id not in chain.replies
        chain.deliver_all()
        assert is_correct_answer(other, chain.replies[request_id]) and is_correct_answer(REQUEST, chain.replies[first])
        chain.start(ENTRY, 2)
        chain.deliver_all()


def test_an_outdated_pong_of_a_segment_is_ignored() -> None:
    chain = ManualChain(fallback=False)
    chain.step(ENTRY, Delivered(LAST, LinkPong(0, 1)))
    assert chain.send_requests(REQUEST) and isinstance(chain.pending_messages[0][1].message, ForwardedRows)


def test_segments_can_neither_send_nor_receive_inference_requests() -> None:
    chain = ManualChain()
    assert chain.step(ENTRY, Delivered(SPARE, REQUEST)) == chain.step(FIRST, Delivered(ENTRY, REQUEST)) == []
    assert chain.step(ENTRY, Delivered(OPERATOR, REQUEST))


def with_tensor(forwarded: ForwardedRows, **changes: Any) -> tuple[str, ForwardedRows]:
    return ENTRY, replace(forwarded, run=StageOutput((replace(forwarded.run.tensors[0], **changes),)))


FORGERIES: dict[str, Callable[[ForwardedRows], tuple[str, ForwardedRows]]] = {
    "of another entry": lambda forwarded: ("entry-other", forwarded),
    "of a later segment": lambda forwarded: (LAST, forwarded),
    "another chain": lambda forwarded: (ENTRY, replace(forwarded, chain_key=7)),
    "no tensors": lambda forwarded: (ENTRY, replace(forwarded, run=StageOutput())),
    "no rows": lambda forwarded: with_tensor(forwarded, shape=(0, 96), data=b""),
    "more rows than data": lambda forwarded: with_tensor(forwarded, shape=(2**53, 96)),
    "more rows than a batch": lambda forwarded: (ENTRY, replace(forwarded, run=StageOutput(plain(1000, 96)))),
    "another shape": lambda forwarded: with_tensor(forwarded, shape=(96, 2)),
    "another coding": lambda forwarded: with_tensor(forwarded, coding="int8"),
    "a codec that the job lacks": lambda forwarded: with_tensor(forwarded, coding="coded"),
}


@pytest.mark.parametrize("forgery", FORGERIES)
def test_a_segment_declines_rows_that_do_not_fit(forgery: str) -> None:
    chain, _, forwarded = batch_in_flight()
    sender, forged = FORGERIES[forgery](forwarded)
    assert [type(each) for each in chain.step(FIRST, Delivered(sender, forged))] == [BatchDeclined] and chain.sent[
        -1
    ].to == sender


def test_a_segment_declines_batches_beyond_its_limit() -> None:
    chain, _, forwarded = batch_in_flight()
    sent = chain.step(FIRST, *[Delivered(ENTRY, forwarded)] * 200)
    assert sum(isinstance(each, ForwardedRows) for each in sent) == 2 * MAX_BATCHES_IN_FLIGHT + 1 and len(sent) == 200


@pytest.mark.parametrize("deadline_s", [10.0, 1.6])
def test_requests_are_answered_even_if_a_ready_chain_never_replies(deadline_s: float) -> None:
    chain = ManualChain()
    for seed in range(12):
        (request_id,) = chain.send_requests(request := rows_request(seed, deadline_s=deadline_s))
        chain.wait(40.0, dropped_types=ChainResult)
        assert is_correct_answer(request, chain.replies[request_id])
    assert sum(isinstance(send.message, ChainResult) for send in chain.sent) == 12


def test_an_impossible_deadline_does_not_disable_the_chain_for_other_requests() -> None:
    chain = ManualChain()
    chain.send_requests(rows_request(deadline_s=1e-6))
    scores = chain.deliver_all(dropped_types=ChainResult)
    chain.wait(0.5)
    assert chain.send_requests(REQUEST) and scores and isinstance(chain.pending_messages[0][1].message, ForwardedRows)


def test_queued_messages_to_a_silent_task_are_bounded() -> None:
    chain, _, forwarded = batch_in_flight(fallback=False)
    chain.step(FIRST, Delivered(SPARE, forwarded), Delivered(SPARE, LinkPing(1)))
    chain.send_requests(*map(rows_request, range(100)))
    chain.wait(30.0, dropped_types=ChainResult)
    assert {type(send.message) for send in chain.sent} == {
        ForwardedRows,
        ChainResult,
        BatchDeclined,
        LinkPing,
        LinkPong,
    }
    assert all(0 < send.newest <= 2 * MAX_BATCHES_IN_FLIGHT for send in chain.sent)


def test_nan_and_infinity_cost_only_their_own_request() -> None:
    requests = [
        rows_request(seed, 2, first) for seed, first in enumerate((None, None, float("nan"), 3e38, float("inf"), None))
    ]
    replies = ManualChain(fallback=False).replies_to(requests)
    assert [is_correct_answer(*pair) or pair[1].reason for pair in zip(requests, replies, strict=True)] == [
        True,
        True,
        "bad_input",
        True,
        "bad_input",
        True,
    ]


@pytest.mark.parametrize("recodes", [False, True])
def test_requests_of_any_size_travel_in_runs_that_fit_into_a_message(
    recodes: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (split_settings, split_messages, block_ops):
        monkeypatch.setattr(module, "MAX_TENSOR_BYTES", 4100)  # the first activations of ten rows
    chain = ManualChain(replace(BLOCKS.export, memory=SessionMemory(0, 0, 4 * 96)), fallback=False, recodes=recodes)
    requests = [rows_request(seed, rows) for seed, rows in enumerate((1, 11, 400, *[3] * 12))]
    assert all(map(is_correct_answer, requests, chain.replies_to(requests)))


def test_a_run_too_large_for_a_message_costs_only_its_own_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(block_ops, "MAX_TENSOR_BYTES", 4100)
    requests = [rows_request(0), *[rows_request(1, 11)] * 1200, rows_request(2)]
    first, *large, last = ManualChain(fallback=False, queue_requests=2000).replies_to(requests)
    assert is_correct_answer(requests[0], first) and is_correct_answer(requests[-1], last)
    assert all("would cross a cut; send smaller inputs" in reply.detail for reply in large)


def test_the_entry_collects_no_more_outputs_than_an_answer_may_have(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chain_batches, "MAX_TENSOR_BYTES", 100)
    chain = ManualChain(fallback=False, max_batch=1)
    large, small = chain.replies_to([rows_request(rows=200), REQUEST])
    assert large.reason == "too_large" and is_correct_answer(REQUEST, small)
    assert sum(isinstance(send.message, ChainResult) for send in chain.sent) < 50


SMALL = st.integers(0, 3)
EXITS = st.builds(
    lambda ends, scores: ExitedRows(bytes(ends), bytes(12 * scores)), st.lists(st.integers(0, 2), max_size=3), SMALL
)
TENSORS = st.builds(
    lambda rows, values, coding, each, more: PackedTensor(
        (rows, values), coding, b"\xff" * rows * (values * each + more)
    ),
    SMALL,
    st.sampled_from([3, 16, 96]),
    st.sampled_from(["plain", "float16", "int8", "bytes", "coded"]),
    st.sampled_from([4, 2, 1]),
    st.sampled_from([0, 8]),
)
RUNS = st.builds(
    StageOutput,
    st.lists(TENSORS, max_size=2).map(tuple),
    st.lists(EXITS, max_size=3).map(tuple),
    st.sampled_from(["", "\x1b"]),
)
MESSAGES = st.one_of(
    st.builds(ForwardedRows, st.just(CHAIN.key), SMALL, RUNS),
    st.builds(ChainResult, SMALL, RUNS),
    st.builds(BatchDeclined, SMALL, st.sampled_from(["", "\x1b"])),
    st.builds(LinkPing, SMALL, st.binary(max_size=1)),
    st.builds(LinkPong, SMALL, SMALL, st.sampled_from([(), (CHAIN.key,)])),
)


@settings(max_examples=example_count(40))
@given(
    st.booleans(),
    st.booleans(),
    st.lists(st.tuples(st.permutations([ENTRY, FIRST, LAST, SPARE]), MESSAGES), max_size=12),
)
def test_arbitrary_messages_crash_no_task_and_leave_no_request_unanswered(
    fallback: bool, recodes: bool, messages: list[Any]
) -> None:
    chain, request_id, forwarded = batch_in_flight(fallback=fallback, recodes=recodes, max_batch=1 + fallback)
    for (sender, to, *_), message in messages:
        chain.step(
            to,
            Delivered(
                sender,
                replace(message, batch_id=forwarded.batch_id + message.batch_id)
                if hasattr(message, "batch_id")
                else message,
            ),
        )
    chain.wait(10.0)
    assert request_id in chain.replies


def test_a_version_counts_as_loaded_until_its_last_batch_is_complete() -> None:
    """The coordinator drops its chains when a rollout has ended."""
    chain, request_id, _ = batch_in_flight()
    alone = NodeSplit((SegmentChain(ENTRY, 2),), (0, 1, 2, 3), (0, 1, 2, 3))
    chain.step(ENTRY, Deployed(Deployment("m", Release(2, BLOCKS.export, split=alone), task=ENTRY)))
    state = chain.machines[ENTRY].serving()
    assert (state.active_version, state.loaded_versions) == (2, (1, 2))
    chain.deliver_all()
    assert is_correct_answer(REQUEST, chain.replies[request_id]) and chain.machines[
        ENTRY
    ].serving().loaded_versions == (2,)
