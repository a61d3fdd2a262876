"""Puts a model's outputs into flat JSON fields, which a dashboard or a PLC gateway can read without a program."""

from __future__ import annotations

from typing import Any, Final

from fog_common.wire.data.anomalies import ANOMALY_OUTPUT, SCORE_OUTPUT
from fog_common.wire.serving.deployment import Signature
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.checks import is_classifier
from fog_learning.serving.inference.messages import InferTensors
from fog_learning.serving.inference.scores import class_probabilities

FlatAnswer = dict[str, Any]
RESERVED_FIELDS: Final = frozenset(("id", "time", "node", "model", "source", "version", "file", "series", "warning"))
"""The fields that an event adds to a flat answer. An output with such a name gets the prefix `output_`."""


def is_anomaly_detector(signature: Signature) -> bool:
    outputs = [(spec.name, spec.datatype, spec.shape) for spec in signature.outputs]
    return outputs == [(SCORE_OUTPUT, "FP64", (-1,)), (ANOMALY_OUTPUT, "BOOL", (-1,))]


def flat_answers(signature: Signature, outputs: InferTensors) -> list[FlatAnswer]:
    """Return the fields for each row, given all outputs of the model.

    A classifier gives `class` and `probability`, and an anomaly detector `anomaly` and `score`. Any other model gives
    `value` for one number, `values` for a list, or a field for each of several outputs.
    """
    arrays = {tensor.name: tensor_array(tensor) for tensor in outputs}
    first = arrays[signature.outputs[0].name]
    if is_anomaly_detector(signature):
        pairs = zip(arrays[ANOMALY_OUTPUT].tolist(), first.tolist(), strict=True)
        return [{"anomaly": anomaly, "score": score} for anomaly, score in pairs]
    if is_classifier(signature):
        probabilities = class_probabilities(first, signature.probabilities)
        return [{"class": signature.classes[row.argmax()], "probability": float(row.max())} for row in probabilities]
    if first.size == len(first):
        return [{"value": value} for value in first.ravel().tolist()]
    return [{"values": row} for row in first.tolist()]
