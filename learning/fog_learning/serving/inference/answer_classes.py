"""Names the classes by which a served model's answers are counted. Nodes and the coordinator number them alike."""

from __future__ import annotations

from typing import NamedTuple

from fog_common.wire.api.serving_history import AnswerKind
from fog_common.wire.serving.deployment import Signature
from fog_learning.serving.inference.checks import has_independent_rows, is_classifier
from fog_learning.serving.inference.flat_answers import is_anomaly_detector


class AnswerClasses(NamedTuple):
    kind: AnswerKind
    names: tuple[str, ...]


def answer_classes(signature: Signature) -> AnswerClasses | None:
    """Return the classes of a model's answers, or None if they have none."""
    if signature.detector:
        return AnswerClasses("objects", signature.detector.classes)
    if is_anomaly_detector(signature):
        return AnswerClasses("anomalies", ("anomaly",))
    if not has_independent_rows(signature):
        return None
    if signature.label:
        return AnswerClasses("classes", signature.classes or signature.label.values)
    return AnswerClasses("classes", signature.classes) if signature.classes and is_classifier(signature) else None
