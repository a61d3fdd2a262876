"""Compares the old and the new version of a served model during a rollout, the switch from one to the other.

Both predict the labelled rows (samples of past requests) that this node has stored and holds out from training. The
coordinator uses the counts of correct answers to decide whether the rollout may continue. Its test needs
independent examples, so copies of an input count once, and so does a stretch of a stream.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING

from fog_agent.worker.monitor.sampling import to_model_inputs
from fog_common.wire.serving.monitoring import LabelCounts
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.flat_answers import flat_answers
from fog_learning.serving.inference.messages import InferTensors
from fog_learning.serving.inference.pieces import join_pieces
from fog_learning.serving.inference.session import MediaFeed, ModelSession

if TYPE_CHECKING:
    from fog_agent.shared.capture_store import CaptureStore


class LabelComparison:
    """The comparison for one rollout, whose number is `attempt`.

    `store` holds the rows, and `time_share` is the share of one core that the comparison may use while the node
    has requests to answer.
    """

    def __init__(self, attempt: int, store: CaptureStore, time_share: float) -> None:
        self.attempt = attempt
        self._store = store
        self._time_share = time_share
        self.counts: LabelCounts | None = None
        self._predictions: dict[str, tuple[str | None, str | None]] = {}
        """The classes that the old and the new version have predicted, by the key of the row."""
        self._scored_labels: Mapping[str, str] | None = None
        self._paused_until = 0.0

    def advance(self, old_session: ModelSession, new_session: ModelSession, is_idle: bool = False) -> None:
        """Predict as many more rows as fit into `time_share` of one second, and update `counts`.

        A node that `is_idle` has no answer to delay, and somebody waits for the verdict, so it takes the whole second.

        All predictions are scored against the rows' current labels. Errors of the store are passed on.
        """
        started_at = time.monotonic()
        time_share = max(1.0, self._time_share) if is_idle else self._time_share
        if started_at < self._paused_until and not is_idle:
            return
        labels = self._store.held_out_labels()
        if labels is self._scored_labels and self.counts is not None and not self.counts.pending:
            return
        self._scored_labels = labels
        self._predictions = {key: pair for key, pair in self._predictions.items() if key in labels}
        for key in labels.keys() - self._predictions.keys():
            for inputs in self._store.inputs([key]).values():
                self._predictions[key] = _predict_class(old_session, inputs), _predict_class(new_session, inputs)
            if time.monotonic() - started_at > time_share:
                break
        # Pause so long that this work takes up only `time_share` of the time until the next.
        self._paused_until = started_at + (time.monotonic() - started_at) / time_share
        correct_counts = Counter(
            (old_class == labels[key], new_class == labels[key])
            for key, (old_class, new_class) in self._predictions.items()
        )
        self.counts = LabelCounts(
            rows=correct_counts.total(),
            both=correct_counts[True, True],
            only_old=correct_counts[True, False],
            only_new=correct_counts[False, True],
            pending=len(labels) - correct_counts.total(),
        )


def _predict_class(session: ModelSession, stored: InferTensors) -> str | None:
    """Return the predicted class of a stored row, or None if the model fails, which counts as a wrong answer."""
    with contextlib.suppress(Exception):
        feed = session.make_feed(to_model_inputs(stored, session.signature))
        tensors = tuple(map(array_tensor, session.signature.outputs, session.run(feed)))
        tensors = join_pieces(session.signature, tensors, feed.pieces if isinstance(feed, MediaFeed) else ())
        predicted_class: str | None = flat_answers(session.signature, tensors, max_values=0)[0]["class"]
        return predicted_class
    return None
