"""A node's part of the gate on labels: both versions of a rollout answer its held-out rows."""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from typing import TYPE_CHECKING

from fog_agent.worker.monitor.sampling import as_request, classes_named
from fog_common.wire.serving.monitoring import MOST_COMPARED, LabelCounts
from fog_learning.serving.inference.messages import InferTensors
from fog_learning.serving.inference.session import ModelSession

if TYPE_CHECKING:
    from fog_agent.shared.capture_store import CaptureStore


class LabelComparison:
    """Of one attempt. budget: the share of the time that it may compute."""

    def __init__(self, attempt: int, store: CaptureStore, budget: float) -> None:
        self.attempt, self._store, self._budget = attempt, store, budget
        self.counts: LabelCounts | None = None
        self._answers: dict[str, tuple[str | None, str | None]] = {}
        self._rested_at = 0.0

    def advance(self, old: ModelSession, new: ModelSession) -> None:
        """Answer as many rows as fit the budget of one second, and count all by their present labels. Errors of the store."""
        if (began := time.monotonic()) < self._rested_at:
            return
        labels = {row.key: row.label for row in self._store.rows("held_out", MOST_COMPARED)}
        self._answers = {key: pair for key, pair in self._answers.items() if key in labels}
        for key in labels.keys() - self._answers.keys():
            for inputs in self._store.inputs([key]).values():
                self._answers[key] = _answer(old, inputs), _answer(new, inputs)
            if time.monotonic() - began > self._budget:
                break
        self._rested_at = began + (time.monotonic() - began) / self._budget
        right = Counter((before == labels[key], after == labels[key]) for key, (before, after) in self._answers.items())
        self.counts = LabelCounts(right.total(), right[True, True], right[True, False], right[False, True], len(labels) - right.total())


def _answer(session: ModelSession, stored: InferTensors) -> str | None:
    """A failure counts as a wrong answer."""
    with contextlib.suppress(Exception):
        return classes_named(session.signature, session.run(session.feed(as_request(stored, session.signature))))[0]
    return None
