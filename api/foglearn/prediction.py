"""Arrays to a served model, and its outputs back, in as many requests as they need. Needs numpy, but no torch."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from fog_common.errors import ConfigError, WireError
from fog_common.wire.serving import Signature, TensorSpec
from fog_learning.inference.checks import DTYPES, fits
from fog_learning.inference.messages import InferAnswer, InferTensor
from foglearn.inference import InferenceClient

if TYPE_CHECKING:
    Array = np.ndarray[Any, Any]

REQUEST_BYTES: Final = 1 << 19
REQUEST_ROWS: Final = 256
"""More rows are sent in several requests."""


@dataclass(frozen=True, eq=False)
class Prediction:
    """What a served model answered.

    Attributes:
        outputs: Each output of the model by name, with the samples in the order in which they were given.
        classes: The names of the first output's columns; empty unless the model is a classifier that knows them.
        model: The model's name.
        version: The version that answered. It is the same for all samples, also during a rollout.
        nodes: The nodes that answered.
        id: The id of the first request.
    """

    outputs: dict[str, Array]
    classes: tuple[str, ...]
    model: str
    version: int
    nodes: tuple[str, ...]
    id: str

    @property
    def output(self) -> Array:
        """The first output; for a classifier the scores before softmax."""
        return next(iter(self.outputs.values()))

    @property
    def labels(self) -> list[str] | None:
        """The name of the most likely class of each sample; None without `classes`."""
        scores = self.output.reshape(len(self.output), -1) if self.output.ndim else None
        if scores is None or not self.classes or scores.shape[1] != len(self.classes):
            return None
        return [self.classes[number] for number in scores.argmax(1).tolist()]


def input_arrays(rows: Any, signature: Signature) -> list[Array]:
    """The array of each input, from one array or a dict of them by name. ConfigError if they do not fit."""
    names = [spec.name for spec in signature.inputs]
    given = rows if isinstance(rows, Mapping) else {names[0]: rows}
    if set(given) != set(names):
        raise ConfigError(f"rows: expected a dict with an array for each of the model's inputs: {', '.join(names)}")
    arrays = []
    for spec in signature.inputs:
        value, where = given[spec.name], f"rows[{spec.name!r}]" if given is rows else "rows"
        if spec is signature.inputs[0] and signature.features and hasattr(value, "columns"):  # a DataFrame, whose columns may be in any order
            if lacking := [name for name in signature.features if name not in value.columns]:
                raise ConfigError(f"{where} has no column {', '.join(lacking[:8])}, which the model takes")
            value = value[list(signature.features)]
        try:
            x = np.asarray(value.detach().cpu() if hasattr(value, "detach") else value)
            x = x.astype(float) if x.dtype == object else x
        except (TypeError, ValueError) as error:
            raise ConfigError(f"{where}: expected an array of numbers: {error}") from None
        if x.dtype.kind not in "biuf":
            raise ConfigError(f"{where}: expected an array of numbers, got {x.dtype}")
        if x.ndim == 2 and min(spec.shape[1:], default=0) > 0 and x.shape[1] == np.prod(spec.shape[1:]):
            x = x.reshape(len(x), *spec.shape[1:])  # flat rows, as a table holds images
        if not fits(x.shape, spec.shape) or not x.size:
            raise ConfigError(
                f"{where} has shape {x.shape}, the model takes {spec.shape}; -1 stands for any length above 0, such as the number of rows"
            )
        arrays.append(cast(where, x, spec))
    if signature.batches and len({len(x) for x in arrays}) > 1:
        raise ConfigError(f"rows: the inputs have different numbers of rows: {', '.join(str(len(x)) for x in arrays)}")
    return arrays


def predict(model: InferenceClient, arrays: list[Array], id: str, deadline_s: float) -> Prediction:
    """Ask about the arrays of all inputs. deadline_s: of each request. Errors of `InferenceClient.infer`."""
    replies, version = [], 0
    for number, inputs in enumerate(_requests(arrays, model.signature)):
        replies.append(model.infer(inputs, f"{id}-{number}" if id and number else id, deadline_s, version))
        version = replies[0][1].version  # during a rollout, too, one version answers for all rows
    signature, nodes = model.signature_of(version), tuple(sorted({node for node, _ in replies}))
    return Prediction(_joined(replies, signature), tuple(signature.classes), model.route.model, version, nodes, replies[0][1].id)


def cast(file: str, x: Array, spec: TensorSpec) -> Array:
    """The array in the input's type. ConfigError, which names `file`, for a value that the type cannot hold."""
    with np.errstate(all="ignore"):
        values = x.astype(DTYPES[spec.datatype])
    if (np.isfinite(values) != np.isfinite(x) if values.dtype.kind == "f" else values != x).any():
        raise ConfigError(f"{file} has a value that {spec.datatype}, which the model takes, cannot hold")
    return values


def _requests(arrays: list[Array], signature: Signature) -> Iterator[list[InferTensor]]:
    parts = [arrays]
    if signature.batches:
        step = max(1, min(REQUEST_ROWS, REQUEST_BYTES // sum(x[:1].nbytes for x in arrays)))
        parts = [[x[first : first + step] for x in arrays] for first in range(0, len(arrays[0]), step)]
    for part in parts:
        yield [InferTensor(spec.name, spec.datatype, x.shape, x.tobytes()) for spec, x in zip(signature.inputs, part, strict=True)]


def _joined(replies: list[tuple[str, InferAnswer]], signature: Signature) -> dict[str, Array]:
    """Each output over all requests. WireError for an answer that the model cannot have given."""
    parts: dict[str, list[Array]] = {spec.name: [] for spec in signature.outputs}
    for node, answer in replies:
        tensors = {tensor.name: tensor for tensor in answer.outputs}
        for spec in signature.outputs:
            if spec.name not in tensors or not fits(tensors[spec.name].shape, spec.shape):
                raise WireError(f"the answer of {node} does not fit the model's output {spec.name!r}; ask another node with --node")
            parts[spec.name].append(tensor_array(tensors[spec.name]))
    return {name: np.concatenate(each) if len(each) > 1 else each[0] for name, each in parts.items()}


def tensor_array(tensor: InferTensor) -> Array:
    return np.frombuffer(tensor.data, DTYPES[tensor.datatype]).reshape(tensor.shape)
