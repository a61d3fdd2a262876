"""The clients that send inference requests, over HTTP or through the MQTT broker, while faults hit a serving fleet.

They form a closed loop: each is a thread that sends its next request when the last one has ended. Every attempt (a
"call") is recorded, and `verdict.py` judges the records afterwards.
"""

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
"""The pause after a request that got no answer."""
REPEAT_EVERY: Final = 5
"""One in so many requests is sent again after its answer, to check that the node has cached the answer."""
ENDING_BY_STATUS: Final[dict[int, ReplyKind]] = {503: "unavailable", 504: "deadline"}
SendRequest = Callable[[str, Rows], Reply]
"""Sends a request, given its id and its input rows."""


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
    """A context manager that runs one thread for each client.

    All clients count their request ids from 0, so the same id arrives with different inputs. A request is retried until
    it is answered. `pause_s` is the pause after an answer.
    """

    def __init__(self, clients: Sequence[SendRequest], pause_s: float) -> None:
        self._finished_calls: deque[RequestRecord] = deque()
        self._stop = threading.Event()
        self._pause_s = pause_s
        self._last_finished_sent_at = [0.0] * len(clients)
        self._threads = [
            threading.Thread(target=self._run, args=(client, send_request), daemon=True)
            for client, send_request in enumerate(clients)
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(10 * DEADLINE_S)

    def unanswered_clients(self, since: float) -> list[int]:
        """Return the clients that have not yet completed a request that they first sent after `since`."""
        return [client for client, started_at in enumerate(self._last_finished_sent_at) if started_at <= since]

    def take_calls(self) -> list[RequestRecord]:
        """Remove and return the records of the calls that have ended so far."""
        return [self._finished_calls.popleft() for _ in range(len(self._finished_calls))]

    def _run(self, client: int, send_request: SendRequest) -> None:
        request_number = 0
        while not self._stop.is_set():
            first_sent_at = time.monotonic()
            missing_answers = 2 if request_number % REPEAT_EVERY == 0 else 1
            while missing_answers and not self._stop.is_set():
                started_at = time.monotonic()
                try:
                    reply = send_request(str(request_number), request_rows(client, request_number))
                except Exception as error:  # counts as a violation, and the client goes on
                    reply = Reply("wrong", reason=repr(error))
                self._finished_calls.append(RequestRecord(client, request_number, started_at, time.monotonic(), reply))
                if reply.kind == "answer":
                    missing_answers -= 1
                self._stop.wait(self._pause_s if reply.kind == "answer" else RETRY_S)
            self._last_finished_sent_at[client] = first_sent_at
            request_number += 1
