"""Reads from an example and its answer what alarms need, whatever the kind of model."""

from __future__ import annotations

from collections.abc import Sequence
from math import nan
from typing import Final

import numpy as np

from fog_agent.sources.base import Example
from fog_agent.worker.alarms.episodes import Finding
from fog_agent.worker.alarms.traces import Point
from fog_agent.worker.events.messages import Answer, object_counts
from fog_agent.worker.http.label_page import render_inputs
from fog_agent.worker.labelling.examples import small_jpeg
from fog_common.wire.data.baselines import MAX_QUANTITIES
from fog_common.wire.data.evidence import EvidencePhoto
from fog_common.wire.serving.alarms import MAX_CAUSES, MAX_SCORE, EpisodeKind
from fog_common.wire.serving.deployment import UNKNOWN_CLASS, Signature
from fog_common.wire.serving.sources import chosen_classes, model_classes
from fog_common.wire.text import printable
from fog_learning.data.requests.served_columns import sensor_inputs
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.serving.inference.flat_answers import is_anomaly_detector, locates_anomalies

MAX_NAME_CHARS: Final = 128


class Observer:
    """For one version of a model."""

    def __init__(self, signature: Signature, alarm_classes: Sequence[str]) -> None:
        self.signature = signature
        self.kind: EpisodeKind = "anomaly" if is_anomaly_detector(signature) else "class"
        self._bad_classes = chosen_classes(model_classes(signature), alarm_classes)
        self.has_causes = bool(signature.baselines and signature.windows)
        self._columns: dict[str, list[int]] = {}
        names: list[str] = []
        for spec, columns in sensor_inputs(signature):
            if spec.datatype != "BYTES":
                shown = columns[: MAX_QUANTITIES - len(names)]
                self._columns[spec.name] = [index for index, column in enumerate(shown) if column.kind != "time"]
                names += [columns[index].name for index in self._columns[spec.name]]
        self.names = tuple(printable(name, MAX_NAME_CHARS) for name in names)

    def finding(self, answer: Answer) -> Finding | None:
        """Return None if nothing that this model answers is an alarm."""
        fields = answer.fields
        ratio = None
        if self.kind == "anomaly":
            is_bad = bool(fields["anomaly"])
            if "threshold" in fields and isinstance(fields.get("ratio"), float):
                ratio = min(max(fields["ratio"], 0.0), MAX_SCORE)
            causes = [cause["quantity"] for cause in fields["causes"]] if is_bad and self.has_causes else []
        elif not self._bad_classes:
            return None
        elif (counts := object_counts(fields)) is not None:
            causes = [name for name in self._bad_classes if counts.get(name)]
            is_bad = bool(causes)
        else:
            causes = [fields.get("class") or UNKNOWN_CLASS]
            is_bad = causes[0] in (*self._bad_classes, UNKNOWN_CLASS)
        names = tuple(printable(cause, MAX_NAME_CHARS) for cause in causes[:MAX_CAUSES])
        if status := answer.judgement and answer.judgement.status:
            return Finding(bool(status.sudden), ratio, names, status.sudden)
        return Finding(is_bad, ratio, names)

    def point(self, example: Example, ratio: float | None, threshold: float) -> Point:
        """Of a window, only the rows count that the one before did not have."""
        length, step = (windows.length, windows.step) if (windows := self.signature.windows) else (1, 1)
        rows = [
            np.frombuffer(tensor.data, DTYPES[tensor.datatype]).reshape(-1, length)[self._columns[tensor.name], -step:]
            for tensor in example.inputs
            if tensor.name in self._columns
        ]
        point = np.empty(2 + 2 * len(self.names), np.float32)
        point[:2] = nan if ratio is None else (ratio * threshold, threshold)
        if rows:
            with np.errstate(all="ignore"):
                readings = np.concatenate(rows, dtype=np.float32)
            np.fmax.reduce(np.concatenate((readings, -readings)), axis=1, out=point[2:])
        return point

    def photo(self, at: float, example: Example, answer: Answer, finding: Finding) -> EvidencePhoto | None:
        """Return the photo as the model has seen it."""
        if not self.signature.accepted_image:
            return None
        (rendered,) = render_inputs(example.inputs[:1], self.signature)
        if "rgb" not in rendered:
            return None
        seen = example.seen or (0, 0, 1, 1)
        box = None
        if locates_anomalies(self.signature) and None not in (edges := answer.fields.get("box", [None])):
            corner, opposite = np.reshape(seen, (2, 2))
            box = tuple(((np.reshape(edges, (2, 2)) - corner) / (opposite - corner)).clip(0, 1).ravel().tolist())
        words = (*finding.causes, example.details.get("file"), f"part {example.part}" if example.part else "")
        left, top, right, bottom = seen
        width, height = (right - left) * example.size[0], (bottom - top) * example.size[1]
        jpeg = small_jpeg(**rendered, aspect=width / height if height else None)
        return EvidencePhoto(at, jpeg, box, printable(", ".join(filter(None, words)), MAX_NAME_CHARS))
