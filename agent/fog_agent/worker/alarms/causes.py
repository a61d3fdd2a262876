"""Chooses the answer whose causes describe an alarm. Its peak is often the jump with which a fault begins."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

Causes = Sequence[Mapping[str, Any]]
MAX_ANSWERS: Final = 64


class TypicalCauses:
    """Keeps an even sample of the answers of an alarm."""

    def __init__(self) -> None:
        self._answers: list[tuple[float, Causes]] = []
        self._count, self._stride = 0, 1

    def skips(self) -> bool:
        """Count an answer that is no peak, unless the sample needs it."""
        is_skipped = bool((self._count + 1) % self._stride)
        self._count += is_skipped
        return is_skipped

    def add(self, ratio: float | None, causes: Causes, is_peak: bool) -> bool:
        """Return whether the sample has changed."""
        self._count += 1
        if not causes or (self._count % self._stride and not is_peak):
            return False
        if len(self._answers) == MAX_ANSWERS:
            self._answers, self._stride = self._answers[1::2], min(2 * self._stride, self._count // MAX_ANSWERS * 2)
        self._answers.append((ratio or 0.0, causes))
        return True

    def choose(self) -> Causes:
        """Prefer the level of the quantity that is most to blame, as it was once the window had filled with it."""
        blame: dict[str, float] = {}
        for ratio, causes in self._answers:
            blame[causes[0]["quantity"]] = blame.get(causes[0]["quantity"], 0.0) + ratio
        leader = max(blame, key=blame.__getitem__, default=None)
        by_kind: dict[tuple[str, str], list[Causes]] = {}
        for _, causes in self._answers:
            if causes[0]["quantity"] == leader:
                by_kind.setdefault((causes[0]["measure"], causes[0]["window"]), []).append(causes)
        plain = by_kind.get(("level", "short"), [])
        is_plain = 5 * len(plain) > sum(map(len, by_kind.values()))
        chosen = plain if is_plain else max(by_kind.values(), key=len, default=[])
        settled = sorted(chosen[len(chosen) // 3 :], key=lambda causes: abs(causes[0]["value"] - causes[0]["usual"]))
        return settled[len(settled) // 2] if settled else []
