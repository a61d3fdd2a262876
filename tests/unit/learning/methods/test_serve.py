"""Tests of the serving entry task, run in a worker's core with the stand-in backend."""

from __future__ import annotations

import gc
import random
import sys
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.bus.base import Disconnected
from fog_common.disclosure import problem_of
from fog_common.errors import OpError
from fog_common.runtime.machine import Delivered, Send
from fog_common.wire.serving.deployment import Deployment, TensorSpec
from fog_learning.methods.serve.backlog import Caller
from fog_learning.methods.serve.entry import AnswerCache, CachedAnswer
from fog_learning.methods.serve.plan import Plan
from fog_learning.serving.inference.messages import InferAnswer, InferRefusal, InferRequest, InferTensor
from fog_testkit.standins.sessions import standin_outputs
from support.entry import SIGNATURE, ManualWorker, desired_job, request


def serving(**plan: Any) -> ManualWorker:
    worker = ManualWorker(**plan)
    worker.deploy(worker.release(1))
    return worker


def is_correct(answer: InferAnswer, asked: InferRequest) -> bool:
    return answer.outputs == standin_outputs(b"v%d" % answer.version, SIGNATURE, asked.inputs)


def test_an_idle_node_computes_at_once_and_requests_that_come_meanwhile_make_batches():
    worker, requests = serving(max_batch=4), [request([[n, 0, 0]] * rows) for n, rows in enumerate((1, 1, 2, 1, 9, 1))]
    request_ids = [worker.send_request(each) for each in requests]
    assert [len(compute.argument) for compute in iter(worker.run_op, None)] == [1, 3, 1, 1]
    assert all(
        is_correct(worker.replies[request_id], each) for request_id, each in zip(request_ids, requests, strict=True)
    )


def test_only_a_busy_node_waits_for_a_fuller_batch_and_not_beyond_the_bound():
    worker = serving(batch_wait_s=0.01, max_batch=3)
    worker.send_request(request())
    second = worker.send_request(request())
    assert worker.run_op(seconds=0.002) and not worker.pending_ops
    worker.send_request(request())
    worker.wait(0.009)
    for _ in range(3):
        worker.send_request(request())
    assert len(worker.run_op().argument) == 2 and worker.replies[second].queue_s == pytest.approx(0.01)
    assert len(worker.run_op().argument) == 3, "a full batch does not wait"


def test_only_requests_with_equal_trailing_shapes_are_batched():
    worker = ManualWorker()
    worker.deploy(worker.release(1, signature=replace(SIGNATURE, inputs=(TensorSpec("x", "FP32", (-1, -1)),))))
    for width in (1, 2, 3, 2):
        worker.send_request(request([[0] * width]))
    assert [[each[0].shape[1] for each in compute.argument] for compute in iter(worker.run_op, None)] == [
        [1],
        [2, 2],
        [3],
    ]


@pytest.mark.parametrize(
    ("bad", "reason", "text"),
    [
        (request([[1, np.nan, 3]]), "bad_input", "holds NaN"),
        (request([[1, 2]]), "bad_input", "has shape [1, 2], the model takes [-1, 3]"),
        (request(np.zeros((0, 3))), "bad_input", "holds no values"),
        (InferRequest((InferTensor("x", "FP64", (1, 3), bytes(24)),)), "bad_input", "has datatype FP64"),
        (InferRequest((InferTensor("x", "FP32", (1 << 53, 3), bytes(12)),)), "bad_input", "has 12 bytes"),
        (InferRequest(()), "bad_input", "takes the inputs 'x', got none"),
        (InferRequest(request().inputs * 2), "bad_input", "got 'x', 'x'"),
        (request(outputs=("z",)), "bad_input", "no output 'z'"),
        (request(outputs=("y", "y")), "bad_input", "twice"),
        (request(version=7), "not_found", "no version 7, only 1"),
        (request(np.zeros((90_000, 3))), "too_large", "send fewer rows"),
    ],
)
def test_a_bad_request_is_refused_and_its_batch_mates_are_answered(bad: InferRequest, reason: str, text: str):
    worker = serving(queue_mb=1)
    _, before, refusal, after = worker.replies_to([request(), request(), bad, request([[4, 5, 6]])])
    assert refusal.reason == reason and text in refusal.detail
    assert is_correct(before, request()) and is_correct(after, request([[4, 5, 6]]))
    worker.wait(2.0)
    assert [
        worker.report.counters[name]
        for name in ("requests", f"errors/{reason}", "queue_le_0.0001", "compute_le_0.0001")
    ] == [4, 1, 3, 3]


@pytest.mark.parametrize(("plan", "rows"), [({"queue_requests": 2}, 1), ({"queue_mb": 1}, 40_000)])
def test_the_queue_is_bounded(plan: dict[str, int], rows: int):
    worker = serving(**plan)
    *_, last = [worker.send_request(request(np.zeros((rows, 3)))) for _ in range(4)]
    assert {request_id: reply.reason for request_id, reply in worker.replies.items()} == {last: "queue_full"}


def test_deadlines_hold_in_the_queue_and_while_the_model_computes():
    worker = serving(deadline_s=3)
    computed, short, long = (worker.send_request(request(deadline_s=seconds)) for seconds in (2, 1, 100))
    for request_id in (short, computed, long):
        worker.wait(1.0)
        assert worker.replies.pop(request_id).reason == "deadline" and not worker.replies
    assert worker.run_op("interrupt") and worker.run_op() and not worker.replies and not worker.pending_ops


def test_the_old_version_answers_until_the_new_one_is_loaded_and_is_then_freed():
    worker = serving()
    worker.deploy(replace(worker.release(2), is_stored=False))
    assert worker.reply_to(request(version=2)).reason == "not_ready"
    worker.deploy(worker.release(2), load=False)
    assert (
        worker.pending_ops[0].concurrent
        and worker.state.loading_version == 2
        and worker.reply_to(request()).version == 1
    )
    before = [worker.send_request(request()) for _ in range(2)]
    worker.run_op("load")
    assert worker.reply_to(request()).version == 2 and [
        worker.replies[request_id].version for request_id in before
    ] == [1, 1]
    assert len(worker.host.refs) == 1 and list(worker.host.served_versions.signatures) == [2]
    worker.wait(0.1)
    assert worker.report.tasks[0].serving.active_version == 2 and worker.report.made_progress


@pytest.mark.parametrize("again", ["attempt", "fetch"])
def test_a_damaged_file_replaces_nothing_and_gets_another_try(again: str):
    worker = serving()
    new = worker.release(2)
    worker.files.contents[new.export.whole.digest] = b"v3"
    worker.deploy(new)
    assert "do not match its digest" in worker.state.failed_versions[2] and worker.reply_to(request()).version == 1
    if again == "fetch":
        worker.deploy(replace(new, is_stored=False))
    worker.deploy(worker.release(2), attempt=int(again == "attempt"))
    assert not worker.state.failed_versions and worker.reply_to(request()).version == 2


@pytest.mark.parametrize("falls_back", [False, True])
def test_a_standby_version_answers_only_on_request_or_as_a_fallback(falls_back: bool):
    worker = ManualWorker()
    assert worker.reply_to(request()).reason == "not_ready"
    worker.deploy(worker.release(2, b"standin:broken"), worker.release(1), falls_back=falls_back)
    assert worker.reply_to(request(version=1)).version == 1
    assert isinstance(worker.reply_to(request()), InferAnswer) == falls_back


def test_a_repeated_request_gets_the_same_answer_across_a_version_switch():
    worker = serving(remember=2)
    first = worker.send_request(request(id="a"))
    worker.deploy(worker.release(2))
    for _ in ("while the first is computed", "later"):
        repeat = worker.reply_to(request(id="a"))
        assert (repeat.version, repeat.outputs, repeat.digest) == (1, worker.replies[first].outputs, request().digest())
    other = request([[7, 8, 9]], id="a")
    assert is_correct(worker.reply_to(other), other)
    assert [worker.reply_to(request(id=name)).version for name in "ba"] == [2, 2], "the memory is bounded"


def test_ingress_requests_are_validated_and_cannot_read_the_cached_answers_of_others():
    worker = serving()
    worker.reply_to(request(id="a"))
    machine = worker.host._host_state.tasks["entry-pi-1"].machine
    assert machine.step(Delivered("ada~1", InferRefusal("failed", "")), 0.0) == []
    (send,) = machine.step(Delivered("ada~1", request([[1]], id="a")), 0.0)
    assert (send.to, send.message.reason, send.message.id) == ("ada~1", "bad_input", "a")
    assert not any(isinstance(command, Send) for command in machine.step(Delivered("ada~1", request(id="a")), 0.0))


@pytest.mark.parametrize("end", ["stop", "drain"])
def test_requests_in_flight_are_refused_when_the_task_ends(end: str):
    worker = serving()
    request_ids = [worker.send_request(request()) for _ in range(3)]
    if end == "stop":
        worker.core.on_stop(0.0)
    else:
        worker.core.on_assign(0.0, desired_job(None, 2, ()))
    worker.perform_effects()
    assert [worker.replies[request_id].reason for request_id in request_ids] == ["not_ready"] * 3


def test_a_task_that_comes_back_loads_again_and_its_counters_go_on():
    worker = serving()
    worker.reply_to(request())
    worker.core.on_assign(0.0, desired_job(None, 2, ()))
    assert worker.reply_to(request()) is None and not worker.host.served_versions.default_version
    worker.core.on_assign(0.0, desired_job(Deployment("digits", worker.release(1)), 3))
    worker.perform_effects()
    assert (
        worker.run_op("load")
        and is_correct(worker.reply_to(request()), request())
        and worker.host.counters["requests"] == 2
    )


def test_the_error_of_a_failed_batch_quotes_no_input():
    worker = serving()
    request_id = worker.send_request(request())
    (compute,) = worker.pending_ops
    worker.backend.run = lambda *arguments: float("a secret")
    with pytest.raises(OpError, match="a secret") as failure:
        worker.run_op()
    worker.core.on_op_failed(worker.now, compute, problem_of(failure.value))
    worker.perform_effects()
    assert worker.replies[request_id] == InferRefusal("failed", "infer: ValueError")


def test_answers_go_on_without_the_broker_and_after_an_error_of_the_machine():
    worker = serving()
    worker.core.on_bus(0.0, Disconnected("gone"))
    worker.wait(100.0)
    first, second, faulty, third = worker.replies_to([request(id="a"), request(), "not a request", request()])
    assert (
        faulty is None
        and len(worker.errors) == 1
        and all(is_correct(each, request()) for each in (first, second, third))
    )


@pytest.mark.parametrize(
    ("content", "agreed", "errors", "standby_s"),
    [
        (b"v2", 5, 0, 0.001),
        (b"standin:contrary", 0, 0, 0.001),
        (b"standin:slow", 5, 0, 0.002),
        (b"standin:failing", 0, 5, 0.0),
    ],
)
def test_shadowing_compares_after_the_answer(content: bytes, agreed: int, errors: int, standby_s: float):
    worker = serving()
    versions = worker.release(1), worker.release(2, content)
    worker.deploy(*versions, shadow=True, attempt=1)
    assert {each.version for each in worker.replies_to([request([[n, 0, 0]]) for n in range(5)])} == {1}
    assert all(compute.concurrent for compute in iter(lambda: worker.run_op("shadow"), None))
    counts = worker.state.shadow
    assert (counts.requests, counts.agreed, counts.standby_errors, counts.standby_p95_s) == (
        5,
        agreed,
        errors,
        standby_s,
    )
    worker.reply_to(request())
    worker.deploy(*versions, shadow=True, attempt=2)
    assert worker.run_op("shadow") and worker.state.shadow.requests == 0


def test_shadowing_keeps_to_its_budget():
    worker = serving(shadow_budget=0.1, queue_requests=300)
    worker.deploy(worker.release(1), worker.release(2), shadow=True)
    worker.replies_to([request()] * 300)
    while worker.now < 10.0:
        worker.run_op("shadow", 0.1)
        worker.wait(0.01)
    assert (worker.state.shadow.requests, worker.state.shadow.skipped) == (10, 43)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(5))
def test_in_any_order_each_request_has_one_reply_and_no_answer_is_wrong(seed: int):
    worker, rng, asked = (
        serving(queue_requests=6, max_batch=4, batch_wait_s=0.1 * (seed % 2), deadline_s=1),
        random.Random(seed),
        {},
    )
    for _ in range(600):
        match rng.choice(["ask"] * 4 + ["infer", "load", "shadow", "wait", "deploy"]):
            case "ask":
                each = request(
                    [[rng.randrange(4), 0, 0]] * rng.randint(1, 3),
                    id=rng.choice(["", "a", "b"]),
                    version=rng.choice([0, 0, 2]),
                )
                asked[worker.send_request(each)] = each
            case "wait":
                worker.wait(rng.random() / 2)
            case "deploy":
                worker.deploy(
                    *map(worker.release, rng.sample([1, 2, 3], 2)), load=False, shadow=True, attempt=rng.randrange(2)
                )
            case op:
                worker.run_op(op, 0.01)
        assert worker.state.active_version
    worker.wait(1.0)
    assert worker.replies.keys() == asked.keys()
    assert all(
        is_correct(reply, asked[request_id]) if isinstance(reply, InferAnswer) else reply.reason != "failed"
        for request_id, reply in worker.replies.items()
    )


def test_the_event_log_holds_no_request_inputs():
    worker, secret = serving(), InferRequest((InferTensor("x", "FP32", (1, 3), b"secretsecret"),))
    worker.reply_to(secret)
    event_log = "\n".join(worker.host.recent_events())
    assert "RequestReceived" in event_log and "Infer" not in event_log and "secret" not in repr(secret)


@pytest.mark.thorough
@pytest.mark.parametrize("count", [2000, pytest.param(1_000_000, marks=pytest.mark.slow)])
def test_memory_does_not_grow_with_the_number_of_requests(count: int):
    worker, inputs = serving(remember=16), request().inputs

    def blocks_after(requests: int) -> int:
        for _ in range(requests // 20):
            worker.replies_to([InferRequest(inputs, str(worker.last_request_id + n)) for n in range(20)])
            worker.wait(0.1)
        gc.collect()
        return sys.getallocatedblocks()

    before = blocks_after(1000)
    assert blocks_after(count) - before < 1000


def test_a_cached_answer_expires_with_time_or_when_the_classes_change():
    worker, asked = serving(remember_s=5.0), request(id="same")
    worker.reply_to(asked)
    worker.deploy(worker.release(2))
    assert worker.reply_to(asked).version == 1
    worker.wait(6.0)
    assert worker.reply_to(asked).version == 2
    worker.deploy(worker.release(3, signature=replace(SIGNATURE, classes=("c", "b", "a"))))
    assert worker.reply_to(asked).version == 3


def test_the_repeat_of_a_request_that_is_being_computed_gets_its_answer():
    worker = serving()
    first, other, repeat = (
        worker.send_request(each) for each in (request(id="same"), request([[4, 5, 6]], id="same"), request(id="same"))
    )
    worker.run_op()
    assert worker.replies[first].outputs == worker.replies[repeat].outputs and other not in worker.replies


@pytest.mark.parametrize(("plan", "size"), [(Plan(remember=4), 1), (Plan(remember_mb=1), 1 << 18)])
def test_a_busy_user_does_not_push_out_the_answers_of_one_who_is_cut_off(plan: Plan, size: int):
    remembered, answer = AnswerCache(), CachedAnswer((InferTensor("y", "UINT8", (size,), bytes(size)),), 1, b"", 300.0)
    callers = [Caller("ada~1", "a", ""), *(Caller(request_id, str(request_id), "") for request_id in range(10))]
    for caller in callers:
        remembered.store(plan, caller, answer)
    assert [caller.id for caller in callers if remembered.lookup(caller, b"", 0.0)] == ["a", "7", "8", "9"]
