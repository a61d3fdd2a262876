"""The closed loop: each client is a thread that sends its next request when the last one has ended."""

from __future__ import annotations

import json
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from http.client import HTTPConnection, HTTPException
from typing import Final, Self

import numpy as np

from bench.chaos.serving.model import NAME, Rows, digest_of, request_rows
from bench.chaos.serving.verdict import Reply, ReplyKind, RequestRecord
from fog_common.errors import TimedOut
from fog_learning.serving.inference.messages import InferTensor
from foglearn.inference import InferenceClient

DEADLINE_S: Final = 2.0
RETRY_S: Final = 0.02
"""Pause after a request without an answer."""
REPEAT_EVERY: Final = 5
ENDING_BY_STATUS: Final[dict[int, ReplyKind]] = {503: "unavailable", 504: "deadline"}
SendRequest = Callable[[str, Rows], Reply]


def infer_over_http(
    connection: HTTPConnection, node: str, id: str, rows: Rows, headers: Mapping[str, str] = {}
) -> Reply:
    tensor = {"name": "input", "datatype": "FP32", "shape": rows.shape, "data": rows.tolist()}
    request = json.dumps({"id": id, "inputs": [tensor], "parameters": {"deadline_s": DEADLINE_S}}).encode()
    try:
        connection.request("POST", f"/v2/models/{NAME}/infer", request, headers)
        response = connection.getresponse()
        body = json.loads(response.read())
    except (OSError, HTTPException) as error:
        connection.close()
        return Reply("wrong" if isinstance(error, TimeoutError) else "closed", node, reason=repr(error))
    if response.status != 200:
        return Reply(ENDING_BY_STATUS.get(response.status, "wrong"), node, reason=f"{response.status} {body['error']}")
    if body["id"] != id:
        return Reply("wrong", node, reason=f"the answer has the id {body['id']}")
    return Reply(
        "answer",
        node,
        int(body["model_version"]),
        digest_of(np.array(body["outputs"][0]["data"], np.float32).tobytes()),
    )


def infer_over_broker(client: Callable[[], InferenceClient], id: str, rows: Rows) -> Reply:
    try:
        node, answer = client().infer([InferTensor("input", "FP32", rows.shape, rows.tobytes())], id, DEADLINE_S)
    except TimedOut as error:
        return Reply("deadline", reason=str(error))
    return Reply("answer", node, answer.version, digest_of(answer.outputs[0].data), computed=answer.compute_s > 0)


class ClientLoop:
    """All clients count their ids from 0, so that equal ids come with different rows. A request is repeated until it is answered, and
    each REPEAT_EVERY-th once more. pause_s: after an answer."""

    def __init__(self, clients: Sequence[SendRequest], pause_s: float) -> None:
        self._finished_calls: deque[RequestRecord] = deque()
        self._stop, self._pause_s = threading.Event(), pause_s
        self._last_finished_sent_at = [0.0] * len(clients)
        self._threads = [threading.Thread(target=self._run, args=each, daemon=True) for each in enumerate(clients)]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(10 * DEADLINE_S)

    def unanswered_clients(self, since: float) -> list[int]:
        """Clients that have yet to finish with a request that they first sent after that time."""
        return [client for client, started_at in enumerate(self._last_finished_sent_at) if started_at <= since]

    def take_calls(self) -> list[RequestRecord]:
        """The calls that have ended since the last time."""
        return [self._finished_calls.popleft() for _ in range(len(self._finished_calls))]

    def _run(self, client: int, send_request: SendRequest) -> None:
        request_number = 0
        while not self._stop.is_set():
            first_sent_at, missing_answers = time.monotonic(), 1 + (request_number % REPEAT_EVERY == 0)
            while missing_answers and not self._stop.is_set():
                started_at = time.monotonic()
                try:
                    reply = send_request(str(request_number), request_rows(client, request_number))
                except Exception as error:  # a finding, and no reason to stop asking
                    reply = Reply("wrong", reason=repr(error))
                self._finished_calls.append(RequestRecord(client, request_number, started_at, time.monotonic(), reply))
                missing_answers -= reply.kind == "answer"
                self._stop.wait(self._pause_s if reply.kind == "answer" else RETRY_S)
            self._last_finished_sent_at[client], request_number = first_sent_at, request_number + 1
