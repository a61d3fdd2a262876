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

from bench.chaos.serving.model import NAME, Rows, digest_of, rows_of
from bench.chaos.serving.verdict import Call, Ending, Reply
from fog_common.errors import TimedOut
from fog_learning.serving.inference.messages import InferTensor
from foglearn.inference import InferenceClient

DEADLINE_S: Final = 2.0
RETRY_S: Final = 0.02
"""Pause after a request without an answer."""
REPEAT_EVERY: Final = 5
ERRORS: Final[dict[int, Ending]] = {503: "unavailable", 504: "deadline"}
Ask = Callable[[str, Rows], Reply]


def over_http(connection: HTTPConnection, node: str, id: str, rows: Rows, headers: Mapping[str, str] = {}) -> Reply:
    tensor = {"name": "input", "datatype": "FP32", "shape": rows.shape, "data": rows.tolist()}
    request = json.dumps({"id": id, "inputs": [tensor], "parameters": {"deadline_s": DEADLINE_S}}).encode()
    try:
        connection.request("POST", f"/v2/models/{NAME}/infer", request, headers)
        response = connection.getresponse()
        body = json.loads(response.read())
    except (OSError, HTTPException) as error:
        connection.close()
        return Reply("wrong" if isinstance(error, TimeoutError) else "closed", node, why=repr(error))
    if response.status != 200:
        return Reply(ERRORS.get(response.status, "wrong"), node, why=f"{response.status} {body['error']}")
    if body["id"] != id:
        return Reply("wrong", node, why=f"the answer has the id {body['id']}")
    return Reply("answer", node, int(body["model_version"]), digest_of(np.array(body["outputs"][0]["data"], np.float32).tobytes()))


def over_broker(client: Callable[[], InferenceClient], id: str, rows: Rows) -> Reply:
    try:
        node, answer = client().infer([InferTensor("input", "FP32", rows.shape, rows.tobytes())], id, DEADLINE_S)
    except TimedOut as error:
        return Reply("deadline", why=str(error))
    return Reply("answer", node, answer.version, digest_of(answer.outputs[0].data), computed=answer.compute_s > 0)


class Loop:
    """All clients count their ids from 0, so that equal ids come with different rows. A request is repeated until it is answered, and
    each REPEAT_EVERY-th once more. pause_s: after an answer."""

    def __init__(self, clients: Sequence[Ask], pause_s: float) -> None:
        self._calls: deque[Call] = deque()
        self._stop, self._pause_s = threading.Event(), pause_s
        self._answered = [0.0] * len(clients)
        self._threads = [threading.Thread(target=self._run, args=each, daemon=True) for each in enumerate(clients)]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(10 * DEADLINE_S)

    def unanswered(self, since: float) -> list[int]:
        """Clients that have yet to finish with a request that they first sent after that time."""
        return [client for client, began in enumerate(self._answered) if began <= since]

    def take(self) -> list[Call]:
        """The calls that have ended since the last time."""
        return [self._calls.popleft() for _ in range(len(self._calls))]

    def _run(self, client: int, ask: Ask) -> None:
        number = 0
        while not self._stop.is_set():
            first, wanted = time.monotonic(), 1 + (number % REPEAT_EVERY == 0)
            while wanted and not self._stop.is_set():
                began = time.monotonic()
                try:
                    reply = ask(str(number), rows_of(client, number))
                except Exception as error:  # a finding, and no reason to stop asking
                    reply = Reply("wrong", why=repr(error))
                self._calls.append(Call(client, number, began, time.monotonic(), reply))
                wanted -= reply.kind == "answer"
                self._stop.wait(self._pause_s if reply.kind == "answer" else RETRY_S)
            self._answered[client], number = first, number + 1
