"""Joins the answers to the pieces of a recording or a text that is longer than a model takes, into one answer.

A classifier gives the mean of the pieces' probabilities, as training gives every piece the class of the whole. An anomaly
model answers with the piece that scores highest. What other outputs mean is unknown, so such a model refuses.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fog_common.wire.data.anomalies import SCORE_OUTPUT
from fog_common.wire.serving.deployment import Signature
from fog_learning.serving.inference.arrays import array_tensor, tensor_array
from fog_learning.serving.inference.flat_answers import is_anomaly_detector
from fog_learning.serving.inference.messages import InferTensors
from fog_learning.serving.inference.scores import are_probabilities, softmax


def joins_pieces(signature: Signature) -> bool:
    is_classifier = [spec.shape[1:] for spec in signature.outputs] == [(len(signature.classes),)]
    has_rows = signature.batches or signature.takes_single_rows
    is_regression = [(spec.name, spec.datatype, len(spec.shape)) for spec in signature.outputs] == [
        ("output", "FP64", 2)
    ]
    return has_rows and (is_classifier or is_regression or is_anomaly_detector(signature))


def join_pieces(signature: Signature, outputs: InferTensors, pieces: Sequence[int]) -> InferTensors:
    """Return outputs with a row for each example. `pieces` is the number of rows that each has in `outputs`."""
    if sum(pieces) == len(pieces):
        return outputs
    specs = {spec.name: spec for spec in signature.outputs}
    parts = {tensor.name: np.split(tensor_array(tensor), np.cumsum(pieces)[:-1]) for tensor in outputs}
    if not is_anomaly_detector(signature):
        joined = {name: [_mean_scores(each, signature) for each in rows] for name, rows in parts.items()}
    else:
        worst = [scores.argmax() for scores in parts[SCORE_OUTPUT]]
        joined = {name: [each[row] for each, row in zip(rows, worst, strict=True)] for name, rows in parts.items()}
    return tuple(array_tensor(specs[name], np.array(rows, parts[name][0].dtype)) for name, rows in joined.items())


def _mean_scores(scores: NDArray[Any], signature: Signature) -> Any:
    if len(scores) == 1 or not signature.classes or signature.probabilities or are_probabilities(scores):
        return scores.mean(0)
    return np.log(softmax(scores).mean(0).clip(np.finfo(float).tiny))
