"""Counts the classes of a served model's answers in windows of time, from the monitor's sample of the requests."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Final

import numpy as np

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_common.wire.data.anomalies import ANOMALY_OUTPUT, SCORE_OUTPUT
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.monitoring import MAX_COUNT, MAX_COUNTED_CLASSES, MIN_COUNTED_ANSWERS, ClassCounts
from fog_learning.serving.inference.answer_classes import AnswerClasses, answer_classes
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.messages import InferTensors
from fog_learning.serving.inference.photo_answers import is_photo_answer, unpack_boxes
from fog_learning.serving.inference.request_sample import RequestSample

REQUESTS_PER_TICK: Final = 32
WINDOW_S: Final = 15.0
"""A window lasts this long from its first answer, and longer if it has fewer than MIN_COUNTED_ANSWERS by then."""
REPORT_S: Final = 45.0
"""A window is reported for at most this long, so that the heartbeats of an idle node carry none."""


def may_count_classes(setup: WorkerSetup) -> bool:
    """Whether the node's configuration lets it tell the classes of its answers.

    Any privacy budget forbids it, because nobody knows to which data set a request belongs.
    """
    is_withheld = "class_counts" in setup.withhold or "drift" in setup.withhold
    return setup.metrics and not is_withheld and not setup.privacy_budgets


class ClassTally:
    """The open window and the last closed one. One thread calls `add`, and any may call `report`."""

    def __init__(self) -> None:
        self._rng = Random(0)
        self._serial = 0
        """The number of the newest request that a sample has covered."""
        self._closed_count = 0
        self._closed: tuple[float, ClassCounts] | None = None
        self._open_window(version=0)

    def _open_window(self, version: int) -> None:
        self._version = version
        self._began_at = 0.0
        self._answers = 0.0
        self._counts: dict[int, float] = {}

    def add(self, now: float, sample: RequestSample, version: int, signature: Signature | None) -> None:
        """Count the answers of the served version since the last call, and close the window if it is due."""
        answered_requests = sample.serial - self._serial if sample.serial >= self._serial else sample.serial
        self._serial = sample.serial
        if version != self._version:
            self._open_window(version)
        classes = answer_classes(signature) if signature is not None else None
        if signature is None or classes is None:
            return
        of_version = sample.requests(version)
        requests = self._rng.sample(of_version, min(len(of_version), REQUESTS_PER_TICK))
        for request in requests:
            weight = answered_requests / len(sample.heap) * len(of_version) / len(requests)
            answers, counts = _count_classes(signature, classes, request.outputs)
            if not self._answers:
                self._began_at = now
            self._answers += weight * answers
            for index, count in counts.items():
                self._counts[index] = self._counts.get(index, 0.0) + weight * count
        if round(self._answers) >= MIN_COUNTED_ANSWERS and now >= self._began_at + WINDOW_S:
            self._close_window(now)

    def report(self, now: float) -> ClassCounts | None:
        """Return the last closed window, unless it is old."""
        closed_at, counts = self._closed or (now, None)
        return counts if now < closed_at + REPORT_S else None

    def _close_window(self, now: float) -> None:
        self._closed_count += 1
        largest = sorted(self._counts.items(), key=lambda item: -item[1])[:MAX_COUNTED_CLASSES]
        counts = {index: min(MAX_COUNT, round(count)) for index, count in largest}
        self._closed = now, ClassCounts(self._closed_count, self._version, min(MAX_COUNT, round(self._answers)), counts)
        self._open_window(self._version)


def _count_classes(signature: Signature, classes: AnswerClasses, outputs: InferTensors) -> tuple[int, dict[int, int]]:
    """Return the number of answers in a request's outputs, and how often each class occurs, by its index."""
    if classes.kind == "anomalies":
        tensors = {tensor.name: tensor for tensor in outputs}
        is_anomaly = tensor_array(tensors[ANOMALY_OUTPUT]) | ~np.isfinite(tensor_array(tensors[SCORE_OUTPUT]))
        return len(is_anomaly), {0: int(is_anomaly.sum())}
    if classes.kind == "objects":
        photos = unpack_boxes(outputs) if is_photo_answer(signature, outputs) else []
        return len(photos), _by_index(Counter(box.name for boxes in photos for box in boxes), classes.names)
    if label := signature.label:
        values = tensor_array(next(tensor for tensor in outputs if tensor.name == label.output)).ravel().tolist()
        return len(values), _by_index(Counter(label.class_names(values, signature.classes)), classes.names)
    scores = tensor_array(outputs[0])
    best_classes = scores.argmax(1)[~np.isnan(scores).any(1)]
    return len(scores), Counter(best_classes.tolist())


def _by_index(counts: Counter[str], names: tuple[str, ...]) -> dict[int, int]:
    return {names.index(name): count for name, count in counts.items() if name in names}
