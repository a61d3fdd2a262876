"""`fogctl doctor` measures the longest message also at a broker that keeps no order."""

from __future__ import annotations

from typing import Any

import pytest

from fogctl.commands.doctor import _check_message_size


class Unordered:
    """A client at whose broker short messages overtake long ones, and messages over the limit are dropped."""

    timeout_s = 1.0

    def __init__(self, limit: int) -> None:
        self._limit, self._sent = limit, 0
        self._flying: list[tuple[int, str]] = []

    def send_echo(self, name: str, padding_bytes: int = 0) -> str:
        self._sent += 1
        if padding_bytes <= self._limit:
            self._flying = sorted([*self._flying, (padding_bytes, f"{name}{self._sent}")])
        return f"{name}{self._sent}"

    def wait_for_echo(self, id: str, timeout_s: float) -> dict[str, float]:
        came: set[str] = set()
        while self._flying and id not in came:
            came.add(self._flying.pop(0)[1])
        return dict.fromkeys(came, 0.0)


@pytest.mark.parametrize(
    ("limit", "state", "found"), [(10**9, "ok", "256 KiB"), (100_000, "warning", "64 KiB"), (1000, "failed", "4096 B")]
)
def test_a_long_message_overtaken_by_a_short_one_counts_as_delivered(limit: int, state: str, found: str):
    client: Any = Unordered(limit)
    check = _check_message_size(client)
    assert check.state == state and found in check.found
