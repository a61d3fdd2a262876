"""Converts a scikit-learn estimator or pipeline to ONNX with skl2onnx, so that it can be served.

This runs in the process of a Learner, which supplies the estimator and an example batch of inputs. That batch may be
private data. So an error's text is either marked `public`, or is a `Problem` with a full and a redacted form, or is
withheld in a private job.
"""

from __future__ import annotations

import warnings
from typing import Any, Final

import numpy as np
from skl2onnx import convert_sklearn
from skl2onnx.common.data_types import FloatTensorType, Int64TensorType, StringTensorType
from sklearn.base import is_classifier
from sklearn.compose import ColumnTransformer
from sklearn.linear_model import SGDClassifier
from sklearn.pipeline import Pipeline

from fog_common.disclosure import Problem, public
from fog_common.errors import ConfigError
from fog_learning.serving.export.converted import ConvertedModel
from fog_learning.training.learner import Arrays

MAX_ROWS: Final = 256
"""The most rows of the example on which the export is compared with the estimator."""
ROUNDING_TOLERANCE: Final = 0.01
"""How much rounding the inputs to float32 may change an output, as a fraction of its range."""
_TENSOR_TYPES: Final = {"f": FloatTensorType, "i": Int64TensorType, "O": StringTensorType}
"""The ONNX type for each `dtype.kind` of numpy."""


def convert_estimator(estimator: Any, example: Any, opset: int, synthetic: bool) -> ConvertedModel:
    """Convert an estimator to an ONNX model that computes in float32, with a test case that the model must reproduce.

    With `synthetic`, the example's numbers, which may be private, are replaced by made-up ones. Raises ConfigError if
    the estimator fails on the example or cannot be converted.
    """
    steps = [step for _, step in estimator.steps] if isinstance(estimator, Pipeline) else [estimator]
    columns = list(example.columns) if hasattr(example, "columns") else None
    one_input_per_column = columns is not None and any(isinstance(step, ColumnTransformer) for step in steps)
    if one_input_per_column:
        inputs = {str(name): _example_array(example[[name]], float_kinds="f") for name in columns or ()}
    else:
        inputs = {"input": _example_array(example, float_kinds="fiub")}
    inputs = {name: _randomise_rows(rows, synthetic) for name, rows in inputs.items()}
    # Give the estimator the same rows as the export, in a DataFrame if the example is one.
    if columns is None:
        estimator_input = inputs["input"]
    elif one_input_per_column:
        estimator_input = type(example)({name: rows[:, 0] for name, rows in zip(columns, inputs.values(), strict=True)})
    else:
        estimator_input = type(example)(inputs["input"], columns=columns)
    types = [(name, _TENSOR_TYPES[rows.dtype.kind]([None, *rows.shape[1:]])) for name, rows in inputs.items()]
    estimator_name = type(steps[-1]).__name__
    try:
        expected = _expected_outputs(estimator, steps[-1], estimator_input)
    except Exception as error:  # a user's estimator may raise any exception
        remedy = "give one batch as `predict` takes it, and an estimator with all its fitted attributes"
        raise ConfigError(_make_problem(f"the {estimator_name} fails on its example input", error, remedy)) from None
    if not synthetic:
        _check_float32(estimator, steps[-1], example)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            options = {id(steps[-1]): {"zipmap": False}} if "probabilities" in expected else None
            proto = convert_sklearn(
                estimator, "model", types, target_opset={"": opset, "ai.onnx.ml": 3}, options=options
            )
    except Exception as error:  # skl2onnx's exceptions have no common base class
        # `module()` is the Learner's method that returns the estimator.
        remedy = "replace that step, or let module() return an onnx.ModelProto"
        raise ConfigError(_make_problem(f"skl2onnx cannot convert the {estimator_name}", error, remedy)) from None
    _check_encoders(proto.graph)
    if isinstance(steps[-1], SGDClassifier) and len(steps[-1].coef_) > 1:
        _rank_raw_scores(proto.graph)
    _rename_outputs(proto.graph, list(expected))
    feature_names = [str(name) for name in columns or ()] if not one_input_per_column else []
    return ConvertedModel(proto, {"the example": inputs | expected}, features=feature_names)


def _make_problem(summary: str, error: Exception, remedy: str) -> Problem:
    kind = type(error).__name__
    cause = " ".join(str(error).split())[:200]
    return Problem(f"{summary}: {kind}: {cause}; {remedy}", f"{summary}: {kind}; {remedy}")


def _example_array(example: Any, float_kinds: str) -> np.ndarray[Any, Any]:
    """Return the example as float32 if its dtype is among `float_kinds`, and otherwise as int64 or strings."""
    rows: np.ndarray[Any, Any] = np.asarray(example.toarray() if hasattr(example, "toarray") else example)
    if rows.ndim not in (1, 2) or not len(rows):
        raise ConfigError(
            public("example_input must give an array or a DataFrame with a row for each example, and at least one")
        )
    rows = rows[:MAX_ROWS]
    if rows.dtype.kind in float_kinds:
        rows = rows.astype(np.float32)
    elif rows.dtype.kind in "iub":
        rows = rows.astype(np.int64)
    else:
        rows = rows.astype(str).astype(object)
    return rows


def _randomise_rows(rows: np.ndarray[Any, Any], synthetic: bool) -> np.ndarray[Any, Any]:
    """Replace private values, and a constant example such as np.zeros, which would hide most faults of an export."""
    if rows.dtype.kind == "f" and (synthetic or np.unique(rows).size == 1):
        rows = np.random.default_rng(0).random(rows.shape, np.float32)
    elif synthetic and rows.dtype.kind == "i":
        rows = np.ones_like(rows)
    return rows


def _expected_outputs(estimator: Any, final_step: Any, rows: Any) -> Arrays:
    """Return the estimator's values for the served outputs, in the order in which skl2onnx gives them."""
    if not hasattr(estimator, "predict"):
        return {"output": np.asarray(estimator.transform(rows))}
    predicted = np.asarray(estimator.predict(rows))
    if not is_classifier(estimator):
        return {"output": predicted}
    if hasattr(estimator, "predict_proba"):
        return {"label": predicted, "probabilities": np.asarray(estimator.predict_proba(rows))}
    is_svm = hasattr(final_step, "support_")  # its scores are for pairs of classes
    has_a_score_per_class = not is_svm and len(getattr(final_step, "coef_", ())) == len(final_step.classes_)
    if has_a_score_per_class:
        return {"label": predicted, "scores": estimator.decision_function(rows)}
    return {"label": predicted}


def _check_float32(estimator: Any, final_step: Any, example: Any) -> None:
    """Raise ConfigError if rounding the example to float32 changes the estimator's answers.

    The main comparison uses float32 rows on both sides, so it would miss a column whose differences are lost in
    rounding.
    """
    if not isinstance(example, np.ndarray) and not hasattr(example, "columns"):
        return
    rows = example[:MAX_ROWS]
    if hasattr(rows, "columns"):
        float32_columns = {name: np.float32 for name, dtype in rows.dtypes.items() if dtype.kind in "fiu"}
        rounded = rows.astype(float32_columns).astype(rows.dtypes.to_dict())
    else:
        rounded = rows.astype(np.float32).astype(rows.dtype) if rows.dtype.kind in "fiu" else rows
    exact_outputs = _expected_outputs(estimator, final_step, rows)
    rounded_outputs = _expected_outputs(estimator, final_step, rounded)
    for name, values in exact_outputs.items():
        if values.dtype.kind != "f":
            continue
        largest_change = np.abs(values - rounded_outputs[name]).max()
        if largest_change > ROUNDING_TOLERANCE * max(1.0, float(np.ptp(values))):
            raise ConfigError(
                "the answers change when the example is rounded to float32, in which the export computes; "
                "subtract an offset from columns with many digits, such as times, before they reach the estimator"
            )


def _check_encoders(graph: Any) -> None:
    for node in graph.node:
        # The attribute `zeros` is 1 if an unknown category is encoded as all zeros, and 0 if it is an error.
        if node.op_type == "OneHotEncoder" and any(attr.name == "zeros" and not attr.i for attr in node.attribute):
            raise ConfigError(
                public('a served model must take unknown categories; write OneHotEncoder(handle_unknown="ignore")')
            )


def _rank_raw_scores(graph: Any) -> None:
    """Make the graph take the label from the raw scores, as `predict` does.

    skl2onnx takes it from sigmoids, several of which may round to 1.
    """
    product = [node for node in graph.node if node.op_type == "MatMul"][-1]
    scores = next(node for node in graph.node if node.op_type == "Add" and product.output[0] in node.input)
    argmax = [node for node in graph.node if node.op_type == "ArgMax"][-1]
    argmax.input[0] = scores.output[0]


def _rename_outputs(graph: Any, names: list[str]) -> None:
    """Give the first outputs these names, and remove the others."""
    del graph.output[len(names) :]
    # Inner tensors that already have one of the names must give it up.
    displaced_names = {tensor: f"{tensor}.inner" for node in graph.node for tensor in node.output if tensor in names}
    renamed = displaced_names | {info.name: name for info, name in zip(graph.output, names, strict=True)}
    for node in graph.node:
        for tensors in (node.input, node.output):
            tensors[:] = [renamed.get(tensor, tensor) for tensor in tensors]
    for info in graph.output:
        info.name = renamed[info.name]
