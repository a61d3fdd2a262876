"""The flat fields of each kind of model, and that they agree with what clients compute from the same outputs."""

from __future__ import annotations

import tracemalloc
from math import inf, nan

import numpy as np
import pytest
from msgspec import UNSET

from fog_common.wire.serving.deployment import ModelLabel, Signature, TensorSpec
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.serving.inference.flat_answers import flat_answers, is_anomaly_detector, locates_anomalies
from fog_learning.serving.inference.scores import softmax
from foglearn.prediction import Prediction

CLASSES = ("a", "b", "c")
DATATYPES = {np.dtype(dtype): datatype for datatype, dtype in DTYPES.items()}


def model(outputs, shapes=(), input_rows=-1, **keys):
    """Return a signature and its outputs. `shapes` has the declared shapes that are not (rows, *the array's)."""
    arrays = {name: np.asarray(values) for name, values in outputs.items()}
    arrays = {name: array.astype(object) if array.dtype.kind == "U" else array for name, array in arrays.items()}
    specs = tuple(
        TensorSpec(name, DATATYPES[array.dtype], dict(shapes).get(name, (input_rows, *array.shape[1:])))
        for name, array in arrays.items()
    )
    signature = Signature((TensorSpec("x", "FP32", (input_rows, 2)),), specs, **keys)
    return signature, tuple(map(array_tensor, specs, arrays.values()))


def flat(outputs, rows=None, max_values=None, **keys):
    return flat_answers(*model(outputs, **keys), rows=rows, max_values=max_values)


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
@pytest.mark.parametrize(("normalised", "declared"), [(False, False), (False, UNSET), (True, True), (True, UNSET)])
@pytest.mark.parametrize("trailing_axes", [(), (1, 1)])
def test_class_and_probability_are_those_of_the_python_client(dtype, normalised, declared, trailing_axes):
    scores = np.random.default_rng(0).normal(size=(50, 3)) * 5
    scores = (softmax(scores) if normalised else scores).astype(dtype).reshape(50, 3, *trailing_axes)
    signature, outputs = model({"y": scores}, classes=CLASSES, probabilities=declared)
    expected = Prediction({"y": scores}, CLASSES, "m", 1, (), "", signature)
    answers = flat_answers(signature, outputs)
    assert [answer["class"] for answer in answers] == expected.labels
    assert [answer["probability"] for answer in answers] == pytest.approx(expected.probabilities.max(1), rel=1e-12)


@pytest.mark.parametrize("probabilities", [True, False, UNSET])
@pytest.mark.parametrize("scores", [[nan, 0.9, 0.1], [0.9, nan, 0.1], [-inf, -inf, -inf]])
def test_scores_that_are_no_numbers_name_no_class(scores, probabilities):
    assert flat({"y": [scores]}, classes=CLASSES, probabilities=probabilities) == [{"class": None, "probability": None}]


def test_an_infinite_score_has_no_probability_and_a_masked_one_is_impossible():
    assert flat({"y": [[0, inf, 1], [-inf, 2, 2], [1e4, 0, 0]]}, classes=CLASSES, probabilities=False) == [
        {"class": "b", "probability": None},
        {"class": "b", "probability": 0.5},
        {"class": "a", "probability": 1.0},
    ]


def test_the_models_own_label_wins_and_gets_its_own_probability():
    outputs = {"p": [[0.5, 0.25, 0.25]] * 2, "label": [20, 99]}
    assert flat(outputs, classes=CLASSES, probabilities=True, label=ModelLabel("label", ("10", "20", "30"))) == [
        {"class": "b", "probability": 0.25},
        {"class": "99", "probability": None},
    ]


@pytest.mark.parametrize("labels", [["ok", "worn"], [4, 7]])
def test_a_label_without_scores_is_the_class(labels):
    label = ModelLabel("label", tuple(map(str, labels)))
    assert flat({"label": labels}, label=label) == [{"class": str(value)} for value in labels]


def test_a_score_that_is_no_number_is_an_anomaly():
    assert flat({"score": [0.5, 9.0, nan], "anomaly": [False, True, False]}) == [
        {"score": 0.5, "anomaly": False},
        {"score": 9.0, "anomaly": True},
        {"score": None, "anomaly": True},
    ]


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        ([1.5, nan], [{"value": 1.5}, {"value": None}]),
        (np.array([[1.5], [inf]], np.float16), [{"value": 1.5}, {"value": None}]),
        ([[1.0, -inf, 3.0]], [{"values": [1.0, None, 3.0]}]),  # a forecast, or scores of unnamed classes
        ([[1e308, 1e308]], [{"values": [1e308, 1e308]}]),
        (np.arange(12).reshape(1, 2, 3, 2), [{"values": np.arange(12).reshape(2, 3, 2).tolist()}]),
        (["bär", ""], [{"value": "bär"}, {"value": ""}]),
        ([["a", "b"], ["c", "d"]], [{"values": ["a", "b"]}, {"values": ["c", "d"]}]),
    ],
)
def test_a_single_output_is_the_value_or_the_values(output, expected):
    assert flat({"y": output}) == expected


def test_further_outputs_get_a_field_each_that_hides_no_other():
    outputs = {"y": [[0.0, 1.0, 0.0]], "class": [1], "time": [2], "output_time": [3], "box": [[4, 5]]}
    assert flat(outputs, classes=CLASSES, probabilities=True) == [
        {"class": "b", "probability": 1.0, "output_class": 1, "output_output_time": 2, "output_time": 3, "box": [4, 5]}
    ]


def test_outputs_of_varying_length_lose_their_padding_and_stay_lists():
    outputs = {"boxes": [[[1, 2], [3, 4]], [[5, 6], [0, 0]], [[0, 0], [0, 0]]], "boxes.length": [2, 1, 0]}
    assert flat(outputs, shapes={"boxes": (1, -1, 2)}, input_rows=1, batches=False) == [
        {"values": [[1, 2], [3, 4]]},
        {"values": [[5, 6]]},
        {"values": []},
    ]


@pytest.mark.parametrize("found", [0, 1, 2])
def test_findings_along_the_first_axis_belong_to_the_one_row(found):
    outputs = {"boxes": np.ones((found, 4)), "scores": np.ones(found), "count": found}
    shapes = {"boxes": (-1, 4), "scores": (-1,), "count": ()}
    assert flat(outputs, shapes=shapes, input_rows=1, batches=False) == [
        {"boxes": [[1.0] * 4] * found, "scores": [1.0] * found, "count": found}
    ]


def test_rows_that_ran_one_by_one_get_an_answer_each_and_a_sequence_gets_one():
    keys = {"shapes": {"y": (3,)}, "batches": False, "classes": CLASSES, "probabilities": True}
    a, c = ({"class": name, "probability": 1.0} for name in "ac")
    assert flat({"y": [[1.0, 0, 0], [0, 0, 1.0]]}, rows=2, input_rows=1, **keys) == [a, c]
    assert flat({"y": [0, 0, 1.0]}, rows=5, **keys) == [c]


def test_a_large_output_is_named_and_never_decoded():
    outputs = {"y": [[0.0, 1.0, 0.0]], "mask": np.zeros((1, 1000, 1000), "f"), "text": ["x" * 100], "area": [[1, 2]]}
    signature, tensors = model(outputs, classes=CLASSES, probabilities=True)
    tracemalloc.start()
    answers = flat_answers(signature, tensors, max_values=2)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert answers == [{"class": "b", "probability": 1.0, "omitted": ["mask", "text"], "area": [1, 2]}]
    assert peak_bytes < 500_000


@pytest.mark.parametrize("order", [list, reversed])
def test_an_anomaly_model_may_have_further_outputs(order):
    verdict = {"score": [9.0], "anomaly": [True], "cause": ["flow"]}
    place = {"box": [[0, 0, 0.5, 0.5]], "patch_scores": [[[9.0]]], "patches_box": [[0, 0, 1.0, 1.0]]}
    for outputs, box in ((verdict, {}), (verdict | place, {"box": [0, 0, 0.5, 0.5]})):
        signature, tensors = model(dict(order(outputs.items())))
        assert is_anomaly_detector(signature)
        assert locates_anomalies(signature) == bool(box)
        assert flat_answers(signature, tensors) == [{"score": 9.0, "anomaly": True, "cause": "flow", **box}]
    assert not is_anomaly_detector(model({"y": [[0.1, 0.2, 0.7]], **verdict}, classes=CLASSES)[0])
    assert not is_anomaly_detector(model({"score": [9.0], "cause": ["flow"]})[0])
