"""The trial run of a screened ONNX file, from which its Signature follows. All errors are ConfigError."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from math import prod
from typing import Annotated, Any, Final, get_args

import msgspec
import numpy as np
from msgspec import Meta
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.data.media import DeclaredImage, ImageInput, TextInput
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.deployment import Datatype, ServedColumn, Signature, TensorSpec
from fog_common.wire.types import MANY, Names
from fog_learning.core.arrays import Array
from fog_learning.data.requests.served_columns import column_inputs
from fog_learning.serving.export.class_output import class_output, with_first
from fog_learning.serving.export.declarations import read_input
from fog_learning.serving.export.scale import SCALE_INPUTS
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES
from fog_learning.serving.inference.onnx_sessions import runtime_session
from fog_learning.serving.inference.session import TRIAL_WORD

_RENAMED: Final = {"FP16": "float16", "FP32": "float", "FP64": "double", "BYTES": "string"}
_TYPES: Final[dict[str, Datatype]] = {f"tensor({_RENAMED.get(name, name.lower())})": name for name in get_args(Datatype)}
"""By onnxruntime's names."""
ROWS: Final = 5
LENGTHS: Final = {1: 32, 32: 64, 224: 256}
"""Lengths at which free axes are tried, in order -> a second one, which shows the axes of outputs that follow them."""
TOLERANCE: Final = 1e-4
"""Largest difference from torch's outputs."""
TRIAL_ROWS: Final = (1, 3, 32)
"""Sizes of the batches on which an export is compared with torch."""


class TrialSession:
    """A model in onnxruntime, on one thread."""

    def __init__(self, content: bytes) -> None:
        try:
            self._session = runtime_session(content)
            self.inputs = tuple(_spec("input", each) for each in self._session.get_inputs())
            self.outputs = tuple(_spec("output", each) for each in self._session.get_outputs())
            self.metadata: dict[str, str] = self._session.get_modelmeta().custom_metadata_map
        except ConfigError:
            raise
        except Exception as error:  # those of onnxruntime have no common base
            raise ConfigError(f"onnxruntime cannot load the model: {error}") from None
        self.dtypes = {spec.name: np.dtype(DTYPES[spec.datatype]) for spec in self.inputs}
        self.own_scale = len(self.inputs) > 2 and self.inputs[-2:] == tuple(TensorSpec(name, "FP64", (-1,)) for name in SCALE_INPUTS)
        if self.own_scale:
            self.inputs = self.inputs[:-2]

    def run(self, values: Mapping[str, Any]) -> list[Array]:
        """All outputs. values: at least the inputs, by name, of any type of numbers."""
        try:
            return list(self._session.run(None, {name: np.asarray(values[name], dtype) for name, dtype in self.dtypes.items()}))
        except Exception as error:
            raise ConfigError(f"the model fails on a trial input: {error}") from None


def largest_difference(made: Array, expected: Array) -> float:
    """Compare two outputs; infinite if they differ in shape, or in where they are finite."""
    if made.shape != expected.shape or not np.array_equal(np.isfinite(made), finite := np.isfinite(expected)):
        return np.inf
    return float(np.abs(np.subtract(made[finite], expected[finite], dtype=np.float64)).max(initial=0))


def tried_signature(session: TrialSession) -> Signature:
    """What a model takes and gives, as runs on random values show it."""
    inputs = session.inputs
    if not (inputs and session.outputs):
        raise ConfigError("the model needs at least one input and one output")
    length, results = _first_run(session)
    for spec, result, again in zip(session.outputs, results, _run_at(session, 1, length), strict=True):
        if not np.array_equal(result, again, equal_nan=result.dtype != object):
            raise ConfigError(f"output {spec.name!r} of the model differs from run to run; export the model in evaluation mode")
    batches = all(spec.shape[:1] == (-1,) and -1 not in spec.shape[1:] for spec in inputs) and independent_rows(session)
    runs = [results]
    if not batches and any(-1 in spec.shape for spec in inputs):
        for sizes in ((2, length), (1, LENGTHS[length])):
            with suppress(ConfigError):
                runs.append(_run_at(session, *sizes))
    outputs = tuple(_observed(spec, seen, batches) for spec, *seen in zip(session.outputs, *runs, strict=True))
    (outputs, classes), names = _classes(session, outputs), _metadata(session, "features", Names) or ()
    features = names if (len(names),) == inputs[0].shape[1:2] else ()
    signature = Signature(inputs, outputs, classes, features, batches=batches, own_scale=session.own_scale, trial_length=length)
    signature = _with_media(session, _with_windows(session, signature))
    return _with_columns(session, replace(signature, probabilities=False) if classes else signature)


def _with_columns(session: TrialSession, signature: Signature) -> Signature:
    """With the raw columns that the export of a result has noted in the file. Another program's note of that name is ignored."""
    columns = _metadata(session, "columns", Annotated[tuple[ServedColumn, ...], Meta(max_length=MANY)])
    if not columns:
        return signature
    named = replace(signature, features=tuple(column.name for column in columns), columns=columns)
    inputs = column_inputs(named)
    fitting = all(spec.datatype in ("FP64", "BYTES") and spec.shape[1:2] == (len(own),) for spec, own in inputs)
    return named if fitting and sum(len(own) for _, own in inputs) == len(columns) else signature


def _first_run(session: TrialSession) -> tuple[int, list[Array]]:
    """(the first of LENGTHS at which the model runs, its outputs for one row)."""
    if all(-1 not in spec.shape[1:] for spec in session.inputs):
        return 1, _run_at(session, 1, 1)
    errors = []
    for length in LENGTHS:
        try:
            return length, _run_at(session, 1, length)
        except ConfigError as error:
            errors.append(str(error))
    raise ConfigError(f"none of the lengths {list(LENGTHS)} suits the model's free axes; export it with fixed sizes ({errors[0]})")


def _run_at(session: TrialSession, rows: int, length: int) -> list[Array]:
    if sum(prod(spec.sized(rows, length)) * session.dtypes[spec.name].itemsize for spec in session.inputs) > MAX_TENSOR_BYTES:
        raise ConfigError(f"the model's inputs have more than the {MAX_TENSOR_BYTES >> 20} MB of a request")
    results = session.run(drawn_inputs(session, rows, 0, length))
    for spec, result in zip(session.outputs, results, strict=True):
        if result.size and result.dtype != object and not np.isfinite(result).any():
            raise ConfigError(f"output {spec.name!r} of the model is not finite on a trial input")
    return results


def _spec(kind: str, argument: Any) -> TensorSpec:
    if argument.type not in _TYPES:
        raise ConfigError(f"{kind} {argument.name!r} of the model is a {argument.type}; only tensors of numbers, booleans or strings can be served")
    if not (argument.name.isprintable() and len(argument.name) <= 128):
        raise ConfigError(f"{kind} {argument.name[:128]!r} of the model needs a name of at most 128 printable characters")
    return TensorSpec(argument.name, _TYPES[argument.type], tuple(n if isinstance(n, int) and n >= 0 else -1 for n in argument.shape))


def _observed(spec: TensorSpec, results: list[Array], batches: bool) -> TensorSpec:
    """An output as it really is: onnxruntime does not hold a file to the shapes that it declares."""
    result = results[0]
    declared = spec.shape if len(spec.shape) == result.ndim else (-1,) * result.ndim
    shape = tuple(length if all(each.shape[axis : axis + 1] == (length,) for each in results) else -1 for axis, length in enumerate(declared))
    return TensorSpec(spec.name, spec.datatype, (-1, *result.shape[1:]) if batches else shape)


def drawn_inputs(session: TrialSession, rows: int, seed: int, length: int = 1) -> dict[str, Array]:
    """Positive numbers, which grow with the seed; whole ones are 0 or 1, as they may be indices."""
    random = np.random.default_rng(seed)
    values: dict[str, Array] = dict(zip(SCALE_INPUTS, (np.zeros(1), np.ones(1)), strict=True))
    for spec in session.inputs:
        drawn = random.random(spec.sized(rows, length), np.float32)
        if spec.datatype == "BYTES":
            values[spec.name] = np.where(drawn > 0.5, TRIAL_WORD, "0").astype(object)
        else:
            values[spec.name] = drawn * 4**seed if session.dtypes[spec.name].kind == "f" else drawn > 0.5
    return values


def independent_rows(session: TrialSession, length: int = 1) -> bool:
    """Whether each row gets its own answer: nearly the same as alone, and exactly the same among other rows."""
    batch = drawn_inputs(session, ROWS, 0, length)
    try:
        together = session.run(batch)
        if any(result.shape[:1] != (ROWS,) for result in together):
            return False
        for row in range(ROWS):
            at, others = slice(row, row + 1), drawn_inputs(session, ROWS, row + 1, length)
            for spec in session.inputs:
                others[spec.name][at] = batch[spec.name][at]
            single = session.run(batch | {spec.name: batch[spec.name][at] for spec in session.inputs})
            for joined, alone, among in zip(together, single, session.run(others), strict=True):
                if alone.shape != joined[at].shape or not np.array_equal(joined[at], among[at]):
                    return False
                if joined.dtype == object:
                    if not np.array_equal(joined[at], alone):
                        return False
                elif not np.allclose(joined[at], alone, rtol=0, atol=1e-3 * float(np.abs(joined).max(initial=0))):
                    return False
    except ConfigError:
        return False
    return True


def _with_windows(session: TrialSession, signature: Signature) -> Signature:
    """Add the windows that the file's metadata describes, if its input takes them."""
    windows = _metadata(session, "windows", Windowing)
    takes = windows is not None and [spec.shape[1:] for spec in signature.inputs] == [(len(signature.features), windows.length)]
    return replace(signature, windows=windows) if takes else signature


def _with_media(session: TrialSession, signature: Signature) -> Signature:
    """Add the preprocessing that the file's metadata describes. A declaration must fit the one input; what a job has noted is used if it does."""
    if (found := read_input(session.metadata, signature.inputs)) is not None:
        declared, fixed = found
        if fixed != signature.inputs[0]:
            raise ConfigError(f"the model declares an input of shape {list(fixed.shape)}, but leaves its size free; export it with that size")
        return replace(signature, declared_image=declared) if isinstance(declared, DeclaredImage) else replace(signature, sound=declared)
    spec, *others = signature.inputs
    if others or spec.shape[:1] not in ((-1,), (1,)):
        return signature
    image, text = _metadata(session, "image", ImageInput), _metadata(session, "text", TextInput)
    if image is not None and spec.shape[1:] == image.shape and spec.datatype in ("UINT8", "FP16", "FP32", "FP64"):
        return replace(signature, image=image)
    if text is not None and spec.shape[1:] == (text.max_tokens,) and spec.datatype in ("INT32", "INT64", "FP32") and "tokenizer" in session.metadata:
        return replace(signature, text=text)
    return signature


def _classes(session: TrialSession, outputs: tuple[TensorSpec, ...]) -> tuple[tuple[TensorSpec, ...], tuple[str, ...]]:
    """(the outputs with that of the classes first, their names); no names unless the metadata's fit, and leave no doubt about the output."""
    try:
        scores, listed = class_output(msgspec.json.decode(session.metadata.get("classes", "[]")), outputs)
        names: tuple[str, ...] = msgspec.convert(listed, Names)
    except (ValueError, msgspec.MsgspecError, RecursionError):
        return outputs, ()
    return (with_first(scores, outputs), names) if names and (len(names),) == scores.shape[-1:] else (outputs, ())


def _metadata(session: TrialSession, key: str, type: Any) -> Any:
    """Decode an entry of the file's metadata from JSON; None if it is missing or of another type."""
    try:
        return msgspec.json.decode(session.metadata.get(key, ""), type=type)
    except msgspec.MsgspecError:
        return None
