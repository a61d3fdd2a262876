"""The budget that the bodies of all requests share."""

from __future__ import annotations

import asyncio

from fog_agent.shared.http_config import HttpConfig
from fog_agent.worker.http.body import BUDGET_IN_MAX_BODIES, BodyBudget, RequestBody

CHUNK = bytes(60_000)


def test_a_client_that_stalls_holds_up_no_burst_of_large_requests():
    budget, peak_bytes = BodyBudget(HttpConfig(client_timeout_s=600)), 0

    async def request(chunks: int, sent: int) -> None:
        body, numbers = RequestBody(budget), iter(range(1, chunks + 2))

        async def receive() -> bytes:
            nonlocal peak_bytes
            number, peak_bytes = next(numbers), max(peak_bytes, budget.held_bytes)
            await (asyncio.sleep(0) if number <= sent or sent == chunks else asyncio.Event().wait())
            return CHUNK if number <= chunks else b""

        try:
            await body.read({b"content-length": b"%d" % (chunks * len(CHUNK))}, receive)
        finally:
            body.release()

    async def finished() -> int:
        stalled, *burst = (asyncio.create_task(request(20, sent)) for sent in (2, *[20] * 16))
        for _ in range(1000):  # turns of the loop, more than all pieces need
            await asyncio.sleep(0)
        assert not stalled.done()
        return sum(task.done() and task.result() is None for task in burst)

    assert asyncio.run(finished()) == 16
    assert peak_bytes <= BUDGET_IN_MAX_BODIES // 2 * budget.config.max_body_bytes and budget.held_bytes == 0
