"""The event queue of a process."""

from __future__ import annotations

import threading

from fog_common.system.inbox import Inbox

ROUNDS = 30_000


def test_a_timeout_that_passes_during_the_call_ends_the_wait():
    inbox, taken = Inbox[int](), []

    def take() -> None:
        for number in range(ROUNDS):
            inbox.put(number)
            taken.append((inbox.next(-1.0), inbox.next(1e-6)))

    thread = threading.Thread(target=take, daemon=True)
    thread.start()
    thread.join(60.0)
    assert taken == [(number, None) for number in range(ROUNDS)]
