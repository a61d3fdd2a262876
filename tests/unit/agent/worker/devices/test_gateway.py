"""Plain requests of devices to the core of a worker, driven by hand."""

from __future__ import annotations

import json
import random
import struct
from typing import Any

import pytest
from msgspec.structs import replace

from fog_agent.worker.devices import formats
from fog_agent.worker.devices.gateway import MAX_MESSAGE_BYTES, MAX_PENDING_PER_DEVICE
from fog_common.bus.base import Connected, Received
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_common.wire.serving.devices import DeviceTable
from fog_testkit.standins.sessions import standin_outputs
from support.entry import SIGNATURE, ManualWorker, request

SITES = {"cam-1": "home", "cam-2": "home", "far": "hall"}
SCORES = standin_outputs(b"v1", SIGNATURE, request().inputs)[0].data


def as_json(id: Any = "a", data: Any = (1, 2, 3), **more: Any) -> bytes:
    return json.dumps(
        {"id": id, "inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 3], "data": data}], **more}
    ).encode()


def as_binary(values: bytes = struct.pack("<3f", 1, 2, 3), coding: int = 0, deadline_ms: int = 0) -> bytes:
    return struct.pack("<BBHI", 1, coding, deadline_ms, 77) + values


class GatewayWorker(ManualWorker):
    def __init__(self, signature: Signature = SIGNATURE, load: bool = True, **plan: Any) -> None:
        super().__init__(**plan)
        self.deploy(self.release(1, signature=signature), load=load)
        self.set_devices(SITES)

    def set_devices(self, sites: dict[str, str]) -> None:
        self.core.on_assign(self.now, replace(self.core.desired, devices=DeviceTable.of(sites)))

    def send(self, payload: bytes, user: str = "cam-1", retained: bool = False) -> None:
        self.core.on_bus(self.now, Received(f"fog/v1/main/d2d/home/pi-1/{user}/infer~digits", payload, retained))
        self.perform_effects()

    def take_replies(self) -> list[bytes]:
        while self.run_op():
            pass
        published, self.published = self.published, []
        return [bytes(each.payload) for each in published]

    def one(self, payload: bytes, user: str = "cam-1") -> Any:
        self.send(payload, user)
        (reply,) = self.take_replies()
        return reply if reply[0] == 1 else json.loads(reply)

    def counted(self, *names: str) -> list[float]:
        self.wait(2.0)
        return [self.report.counters.get(name, 0) for name in names]


def test_json_and_binary_requests_get_the_answer_of_the_model():
    worker, scores = GatewayWorker(), struct.unpack("<3f", SCORES)
    reply = worker.one(as_json())
    assert (reply["id"], reply["model_name"], reply["model_version"]) == ("a", "digits", "1")
    assert [output["data"] for output in reply["outputs"]] == [list(scores), ["abc"[scores.index(max(scores))]]]
    assert [output["name"] for output in worker.one(as_json(outputs=[{"name": "class"}]))["outputs"]] == ["class"]
    head = struct.pack("<BBHII", 1, 0, 200, 77, 1)
    assert worker.one(as_binary()) == head + SCORES
    assert worker.one(as_binary(bytes([1, 2, 3]) * 6000, coding=1)) == head + SCORES * 6000


def test_the_reply_goes_to_the_registered_site_whatever_the_request_says():
    worker = GatewayWorker()
    for user in ("cam-1", "far"):
        worker.send(as_json(parameters={"site": "home", "reply_to": "fog/v1/main/to/cloud/coordinator/pi-1/ctl"}), user)
        worker.run_op()
    assert [each.topic for each in worker.published] == [
        "fog/v1/main/d2d/home/cam-1/pi-1/answer~digits",
        "fog/v1/main/to/hall/far/pi-1/answer~digits",
    ]


def test_unknown_devices_and_retained_requests_get_no_reply_and_are_counted():
    worker = GatewayWorker()
    for user in ("cam", "cam-1~0", "cam-1:home", "\x1b[2J", ""):
        worker.send(as_json(), user)
    worker.send(as_json(), retained=True)
    worker.send(b"")
    assert worker.take_replies() == [] and "outputs" in worker.one(as_json())
    assert worker.counted("requests", "errors/unauthorized", "rejected_retained_total") == [6, 5, 2]
    notes = [note for note in worker.notes if "right infer" in note]
    assert len(notes) == 3 and all(map(str.isprintable, notes))


def test_a_revoked_device_does_not_get_the_answer_that_it_waits_for():
    worker = GatewayWorker()
    worker.send(as_json("revoked"))
    worker.send(as_json("stays"), "cam-2")
    worker.set_devices({"cam-2": "home"})
    assert [json.loads(reply)["id"] for reply in worker.take_replies()] == ["stays"]


@pytest.mark.parametrize(
    ("payload", "id", "status", "words"),
    [
        (b"hello", "", 400, "not JSON"),
        (b"[" * 100_000, "", 400, "object"),
        (b'{"id": "\xff"}', "", 400, "UTF-8"),
        (b'{"id": "a"}', "a", 400, "inputs"),
        (as_json(5), "", 400, "$.id"),
        (as_json("a" * 129), "", 400, "may have 128 characters"),
        (as_json(data=[1]), "a", 400, "needs 3"),
        (as_json(outputs=[{"name": "z"}]), "a", 400, "no output 'z'"),
        (as_json(parameters={"binary_data_output": True}), "a", 400, "binary form"),
        (as_json().ljust(MAX_MESSAGE_BYTES + 1), "a", 413, "at most 1000000"),
        (b"\x01\x00", 0, 400, "header of 8"),
        (as_binary(b""), 77, 400, "whole samples"),
        (as_binary(bytes(13)), 77, 400, "whole samples"),
        (as_binary(coding=2), 77, 400, "second byte"),
        (as_binary(struct.pack("<3f", 1, 2, float("nan"))), 77, 400, "NaN"),
        (as_binary(bytes(300_000), coding=1), 77, 413, "too_large: the samples need"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_request_gets_one_error_with_its_id(payload: bytes, id: str | int, status: int, words: str):
    worker = GatewayWorker(queue_mb=1)
    reply = worker.one(payload)
    if isinstance(reply, bytes):
        reply = dict(
            zip(("status", "id", "error"), (*struct.unpack_from("<2xHI", reply), reply[12:].decode()), strict=True)
        )
    assert (reply["id"], reply["status"]) == (id, status) and words in reply["error"]
    assert worker.counted("requests", "errors/bad_input" if status == 400 else "errors/too_large") == [1, 1]


def test_a_model_with_a_free_axis_has_no_binary_form():
    assert b"send JSON" in GatewayWorker(replace(SIGNATURE, inputs=(TensorSpec("x", "FP32", (-1, -1)),))).one(
        as_binary()
    )


def test_an_answer_that_the_broker_would_drop_becomes_an_error():
    worker = GatewayWorker()
    worker.core.on_bus(0.0, Connected(max_payload=100_000))
    assert b"too_large: the answer is longer than the 100000 bytes" in worker.one(as_binary(bytes(30_000), coding=1))
    assert worker.counted("requests", "errors/too_large") == [1, 1]


def test_a_request_fails_before_the_model_loads_at_its_deadline_and_on_stop():
    assert GatewayWorker(load=False).one(as_json())["reason"] == "not_ready"
    worker = GatewayWorker()
    for payload in (as_binary(deadline_ms=300), as_json("late", parameters={"deadline_s": 0.5}), as_json("open")):
        worker.send(payload)
    worker.wait(0.4)
    assert len(worker.published) == 1
    worker.wait(0.2)
    worker.core.on_stop(worker.now)
    worker.perform_effects()
    first, *others = worker.take_replies()
    assert first.startswith(struct.pack("<BBHII", 1, 0, 504, 77, 0) + b"deadline: ")
    assert [(each["id"], each["reason"]) for each in map(json.loads, others)] == [
        ("late", "deadline"),
        ("open", "not_ready"),
    ]


def test_a_repeated_request_gets_the_cached_answer_of_its_device():
    worker = GatewayWorker(remember=4)
    first = worker.one(as_json())
    for number in range(10):
        worker.one(as_json(str(number)), "cam-2")
    worker.deploy(worker.release(2))
    worker.set_devices(SITES)
    assert worker.one(as_json()) == first
    assert [worker.one(as_json(), "far")["model_version"], worker.one(as_json(data=[3, 2, 1]))["model_version"]] == [
        "2",
        "2",
    ]


def test_a_flood_of_one_device_leaves_room_for_the_others():
    worker = GatewayWorker(queue_requests=MAX_PENDING_PER_DEVICE)
    for number in range(100):
        worker.send(as_json(str(number)))
    worker.send(as_json("other"), "cam-2")
    replies = {each["id"]: each.get("reason") for each in map(json.loads, worker.take_replies())}
    assert replies == {
        str(number): "queue_full" if number >= MAX_PENDING_PER_DEVICE else None for number in range(100)
    } | {"other": None}
    assert "outputs" in worker.one(as_json())


def test_mutated_requests_get_one_reply_each_and_hit_no_fault():
    worker, rng = GatewayWorker(), random.Random(1)
    for _ in range(1000):
        payload = bytearray(
            rng.choice([as_json(parameters={"deadline_s": 1}, outputs=[{"name": "class"}]), as_binary()])
        )
        for _ in range(rng.randint(1, 3)):
            at = rng.randrange(1, len(payload) + 1)
            payload[at : at + rng.randint(0, 4)] = rng.choice(
                [rng.randbytes(1), b"", b"[", b'"', b"-", b"1e999", b"\\ud800"]
            )
        worker.one(bytes(payload))
    assert worker.errors == []


@pytest.mark.parametrize("function", ["parse_request", "encode_answer"])
def test_an_exception_fails_one_request_and_its_text_reaches_no_log(function: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(formats, function, lambda *_: int("7654321.5"))
    worker = GatewayWorker()
    assert worker.one(as_json())["reason"] == "failed" and worker.one(as_binary()).endswith(SCORES)
    assert [(str(error), error.__context__) for error in worker.errors] == [("ValueError", None)]
