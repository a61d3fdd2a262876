"""Infers an ONNX model's signature.

The model is probed, that is, run on random inputs, before it is served. The rest comes from the file's metadata: class
and column names, and how images, texts or time series are preprocessed. The file must have passed the static checks in
`screening.py`. All errors are ConfigError.

A free axis is one of variable length, written -1 in a shape.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from math import prod
from typing import Annotated, Any, Final, get_args

import msgspec
import numpy as np
from msgspec import UNSET, Meta
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.data.anomalies import THRESHOLD_KEY
from fog_common.wire.data.baselines import MACHINE_OUTPUT, Baselines
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.media import DeclaredImage, ImageInput, TextInput
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.deployment import Datatype, ServedColumn, Signature, TensorSpec
from fog_common.wire.types import MAX_FLEET_ITEMS, Names, NonNegativeFloat
from fog_learning.core.arrays import Array
from fog_learning.data.requests.served_columns import column_inputs
from fog_learning.models.pretrained.graph_parts import without_weights
from fog_learning.serving.export.class_output import find_class_output, move_to_front
from fog_learning.serving.export.declarations import read_media_declaration
from fog_learning.serving.export.scale import SCALE_INPUTS
from fog_learning.serving.inference.baseline_answers import baseline_outputs
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.serving.inference.flat_answers import locates_anomalies
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES
from fog_learning.serving.inference.onnx_sessions import runtime_session, session_options
from fog_learning.serving.inference.session import SELF_TEST_STRING

_RUNTIME_TYPE_NAMES: Final = {"FP16": "float16", "FP32": "float", "FP64": "double", "BYTES": "string"}
_DATATYPES: Final[dict[str, Datatype]] = {
    f"tensor({_RUNTIME_TYPE_NAMES.get(name, name.lower())})": name for name in get_args(Datatype)
}
"""The datatypes, keyed by onnxruntime's type names."""
PROBE_ROWS: Final = 5
LARGE_ROW_VALUES: Final = 500_000
LARGE_FILE_BYTES: Final = 50_000_000
"""Larger rows, such as a detector's photos, and larger models are tried in batches of two, to keep the time limit."""
PROBE_LENGTHS: Final = {1: 32, 32: 64, 224: 256}
"""The keys are the lengths tried for free axes, in order, until the model runs. Its value is the length for a second
run, and comparing the two shows which output axes vary with the input.
"""
TOLERANCE: Final = 1e-4
"""The largest allowed difference from torch's outputs."""
COMPARISON_BATCH_SIZES: Final = (1, 3, 32)
"""Sizes of the batches on which an export is compared with torch."""


class ProbeSession:
    """An onnxruntime session for test runs.

    If each node normalises its data differently, the model takes that node's parameters as two last inputs, the
    SCALE_INPUTS. `dtypes` includes them, but `inputs` does not.
    """

    def __init__(self, content: bytes, threads: int = 1) -> None:
        self.is_large = len(content) > LARGE_FILE_BYTES
        try:
            options = session_options(threads)
            # Otherwise the runtime holds the weights twice while it loads. Its release 1.23 lacks this method.
            if self.is_large and hasattr(options, "add_external_initializers_from_files_in_memory"):
                options.add_external_initializers_from_files_in_memory(["weights"], [content], [len(content)])
                content = without_weights(memoryview(content), "weights", 0)
            self.runtime = runtime_session(content, options=options)
            self.inputs = tuple(_tensor_spec("input", info) for info in self.runtime.get_inputs())
            self.outputs = tuple(_tensor_spec("output", info) for info in self.runtime.get_outputs())
            self.metadata: dict[str, str] = self.runtime.get_modelmeta().custom_metadata_map
        except ConfigError:
            raise
        except Exception as error:  # onnxruntime's exceptions have no common base class
            raise ConfigError(f"onnxruntime cannot load the model: {error}") from None
        self.dtypes = {spec.name: np.dtype(DTYPES[spec.datatype]) for spec in self.inputs}
        scale_specs = tuple(TensorSpec(name, "FP64", (-1,)) for name in SCALE_INPUTS)
        self.has_scale_inputs = len(self.inputs) > 2 and self.inputs[-2:] == scale_specs
        if self.has_scale_inputs:
            self.inputs = self.inputs[:-2]

    def run(self, values: Mapping[str, Any]) -> list[Array]:
        """Return all outputs. `values` must have every input by name, in any numeric type, and may have more."""
        try:
            feed = {name: np.asarray(values[name], dtype) for name, dtype in self.dtypes.items()}
            return list(self.runtime.run(None, feed))
        except Exception as error:
            raise ConfigError(f"the model fails on a trial input: {error}") from None


def largest_difference(actual: Array, expected: Array) -> float:
    """Return the largest absolute difference, or infinity if the shapes or the non-finite positions differ."""
    if actual.shape != expected.shape:
        return np.inf
    finite = np.isfinite(expected)
    if not np.array_equal(np.isfinite(actual), finite):
        return np.inf
    return float(np.abs(np.subtract(actual[finite], expected[finite], dtype=np.float64)).max(initial=0))


def infer_signature(session: ProbeSession, is_built_in: bool = False) -> Signature:
    """Return the model's signature, from runs on random values and from its metadata.

    A graph that `is_built_in` is known to be deterministic and to keep its rows apart, so one run is enough.
    """
    inputs = session.inputs
    if not (inputs and session.outputs):
        raise ConfigError("the model needs at least one input and one output")
    length, results = _first_run(session)
    again = results if is_built_in else _run_with_sizes(session, 1, length)
    for spec, result, repeated in zip(session.outputs, results, again, strict=True):
        if not np.array_equal(result, repeated, equal_nan=result.dtype != object):
            raise ConfigError(
                f"output {spec.name!r} of the model differs from run to run; export the model in evaluation mode"
            )
    only_first_axis_is_free = all(spec.shape[:1] == (-1,) and -1 not in spec.shape[1:] for spec in inputs)
    supports_batches = only_first_axis_is_free and (is_built_in or has_independent_rows(session))
    runs = [results]
    if not supports_batches and any(-1 in spec.shape for spec in inputs):
        for rows, other_length in ((2, length), (1, PROBE_LENGTHS[length])):
            with suppress(ConfigError):
                runs.append(_run_with_sizes(session, rows, other_length))
    outputs = tuple(
        _observed_spec(spec, run_results, supports_batches)
        for spec, *run_results in zip(session.outputs, *runs, strict=True)
    )
    outputs, classes = _read_classes(session, outputs)
    names = _read_metadata(session, "features", Names) or ()
    features = names if (len(names),) == inputs[0].shape[1:2] else ()
    signature = Signature(
        inputs,
        outputs,
        classes,
        features,
        batches=supports_batches,
        own_scale=session.has_scale_inputs,
        trial_length=length,
        conventions=_read_metadata(session, "conventions", TableConventions) or UNSET,
        anomaly_threshold=_read_metadata(session, THRESHOLD_KEY, NonNegativeFloat) or UNSET,
        needs_names=(bool(features) and _read_metadata(session, "needs_names", bool)) or UNSET,
    )
    signature = _with_media(session, _with_windows(session, signature))
    names_machines = signature.batches and TensorSpec(MACHINE_OUTPUT, "INT64", (-1,)) in outputs
    if signature.image and names_machines and locates_anomalies(signature):
        signature = replace(signature, baselines=_read_metadata(session, "baselines", Baselines) or UNSET)
    if classes:  # the class scores are taken as logits, to which a softmax is applied
        signature = replace(signature, probabilities=False)
    return _with_columns(session, signature)


def _with_columns(session: ProbeSession, signature: Signature) -> Signature:
    """Add the table columns that foglearn's export wrote into the metadata. Another program's `columns` is ignored."""
    columns = _read_metadata(session, "columns", Annotated[tuple[ServedColumn, ...], Meta(max_length=MAX_FLEET_ITEMS)])
    if not columns:
        return signature
    with_columns = replace(signature, features=tuple(column.name for column in columns), columns=columns)
    inputs = column_inputs(with_columns)
    matches = all(
        spec.datatype in ("FP64", "BYTES") and spec.shape[1:2] == (len(input_columns),)
        for spec, input_columns in inputs
    )
    if matches and sum(len(input_columns) for _, input_columns in inputs) == len(columns):
        return with_columns
    return signature


def _first_run(session: ProbeSession) -> tuple[int, list[Array]]:
    """Return the first of PROBE_LENGTHS at which the model runs, and its outputs for one row."""
    if all(-1 not in spec.shape[1:] for spec in session.inputs):
        return 1, _run_with_sizes(session, 1, 1)
    errors = []
    for length in PROBE_LENGTHS:
        try:
            return length, _run_with_sizes(session, 1, length)
        except ConfigError as error:
            errors.append(str(error))
    raise ConfigError(
        f"none of the lengths {list(PROBE_LENGTHS)} suits the model's free axes; "
        f"export it with fixed sizes ({errors[0]})"
    )


def _run_with_sizes(session: ProbeSession, rows: int, length: int) -> list[Array]:
    input_bytes = sum(
        prod(spec.concrete_shape(rows, length)) * session.dtypes[spec.name].itemsize for spec in session.inputs
    )
    if input_bytes > MAX_TENSOR_BYTES:
        raise ConfigError(f"the model's inputs have more than the {MAX_TENSOR_BYTES >> 20} MB of a request")
    results = session.run(random_inputs(session, rows, 0, length))
    for spec, result in zip(session.outputs, results, strict=True):
        if result.size and result.dtype != object and not np.isfinite(result).any():
            raise ConfigError(f"output {spec.name!r} of the model is not finite on a trial input")
    return results


def _tensor_spec(kind: str, argument: Any) -> TensorSpec:
    if argument.type not in _DATATYPES:
        raise ConfigError(
            f"{kind} {argument.name!r} of the model is a {argument.type}; "
            "only tensors of numbers, booleans or strings can be served"
        )
    if not (argument.name.isprintable() and len(argument.name) <= 128):
        raise ConfigError(
            f"{kind} {argument.name[:128]!r} of the model needs a name of at most 128 printable characters"
        )
    shape = tuple(size if isinstance(size, int) and size >= 0 else -1 for size in argument.shape)
    return TensorSpec(argument.name, _DATATYPES[argument.type], shape)


def _observed_spec(spec: TensorSpec, results: list[Array], supports_batches: bool) -> TensorSpec:
    """Return an output's observed shape, since onnxruntime does not enforce the shapes that a file declares."""
    result = results[0]
    declared = spec.shape if len(spec.shape) == result.ndim else (-1,) * result.ndim
    shape = tuple(
        length if all(array.shape[axis : axis + 1] == (length,) for array in results) else -1
        for axis, length in enumerate(declared)
    )
    return TensorSpec(spec.name, spec.datatype, (-1, *result.shape[1:]) if supports_batches else shape)


def random_inputs(session: ProbeSession, rows: int, seed: int, length: int = 1) -> dict[str, Array]:
    """Return random inputs. Integers are 0 or 1, as they may be indices.

    Floats are positive and grow with the seed, so that batches from different seeds also differ in their statistics.
    """
    rng = np.random.default_rng(seed)
    values: dict[str, Array] = dict(zip(SCALE_INPUTS, (np.zeros(1), np.ones(1)), strict=True))
    for spec in session.inputs:
        samples = rng.random(spec.concrete_shape(rows, length), np.float32)
        if spec.datatype == "BYTES":
            values[spec.name] = np.where(samples > 0.5, SELF_TEST_STRING, "0").astype(object)
        elif session.dtypes[spec.name].kind == "f":
            values[spec.name] = samples * 4**seed
        else:
            values[spec.name] = samples > 0.5
    return values


def has_independent_rows(session: ProbeSession, length: int = 1) -> bool:
    """Whether a row's output is nearly the same when run alone, and exactly the same in a batch of other rows."""
    has_large_rows = any(prod(spec.concrete_shape(1, length)) > LARGE_ROW_VALUES for spec in session.inputs)
    row_count = 2 if has_large_rows or session.is_large else PROBE_ROWS
    batch = random_inputs(session, row_count, 0, length)
    try:
        batch_results = session.run(batch)
        if any(result.shape[:1] != (row_count,) for result in batch_results):
            return False
        for row in range(row_count):
            row_slice = slice(row, row + 1)
            other_batch = random_inputs(session, row_count, row + 1, length)
            for spec in session.inputs:
                other_batch[spec.name][row_slice] = batch[spec.name][row_slice]
            single_results = session.run(batch | {spec.name: batch[spec.name][row_slice] for spec in session.inputs})
            other_results = session.run(other_batch)
            for batch_output, alone, other_output in zip(batch_results, single_results, other_results, strict=True):
                in_batch = batch_output[row_slice]
                if alone.shape != in_batch.shape or not np.array_equal(in_batch, other_output[row_slice]):
                    return False
                if batch_output.dtype == object:
                    is_same_alone = np.array_equal(in_batch, alone)
                else:
                    tolerance = 1e-3 * float(np.abs(batch_output).max(initial=0))
                    is_same_alone = np.allclose(in_batch, alone, rtol=0, atol=tolerance)
                if not is_same_alone:
                    return False
    except ConfigError:
        return False
    return True


def _with_windows(session: ProbeSession, signature: Signature) -> Signature:
    """Add the metadata's rule for cutting a time series into windows, if the model's input has their shape."""
    windows = _read_metadata(session, "windows", Windowing)
    if windows is None:
        return signature
    window_shape = (len(signature.features), windows.length)
    takes_windows = [spec.shape[1:] for spec in signature.inputs] == [window_shape]
    if not takes_windows:
        return signature
    baselines = _read_metadata(session, "baselines", Baselines)
    outputs = baseline_outputs(len(signature.features))
    has_baselines = baselines and signature.batches and signature.outputs in (outputs, outputs[:-1])  # as once stored
    return replace(signature, windows=windows, baselines=baselines if has_baselines else UNSET)


def _with_media(session: ProbeSession, signature: Signature) -> Signature:
    """Add the preprocessing that the file's metadata describes.

    A user can declare that the model takes images or sound, and that must fit its only input.
    Preprocessing recorded by a training job is ignored if it does
    not fit.
    """
    if (declaration := read_media_declaration(session.metadata, signature.inputs)) is not None:
        declared, declared_spec = declaration
        if declared_spec != signature.inputs[0]:
            raise ConfigError(
                f"the model declares an input of shape {list(declared_spec.shape)}, but leaves its size free; "
                "export it with that size"
            )
        if isinstance(declared, DeclaredImage):
            return replace(signature, declared_image=declared)
        return replace(signature, sound=declared)
    spec, *others = signature.inputs
    if others or spec.shape[:1] not in ((-1,), (1,)):
        return signature
    image = _read_metadata(session, "image", ImageInput)
    text = _read_metadata(session, "text", TextInput)
    if image is not None and spec.shape[1:] == image.shape and spec.datatype in ("UINT8", "FP16", "FP32", "FP64"):
        return replace(signature, image=image)
    if (
        text is not None
        and spec.shape[1:] == (text.max_tokens,)
        and spec.datatype in ("INT32", "INT64", "FP32")
        and "tokenizer" in session.metadata
    ):
        return replace(signature, text=text)
    return signature


def _read_classes(
    session: ProbeSession, outputs: tuple[TensorSpec, ...]
) -> tuple[tuple[TensorSpec, ...], tuple[str, ...]]:
    """Return the outputs with the class scores first, and the class names.

    The names are empty unless those in the metadata fit exactly one output.
    """
    try:
        scores, declared_names = find_class_output(msgspec.json.decode(session.metadata.get("classes", "[]")), outputs)
        names: tuple[str, ...] = msgspec.convert(declared_names, Names)
    except (ValueError, msgspec.MsgspecError, RecursionError):
        return outputs, ()
    if names and (len(names),) == scores.shape[-1:]:
        return move_to_front(scores, outputs), names
    return outputs, ()


def _read_metadata(session: ProbeSession, key: str, type: Any) -> Any:
    """Decode a value in the file's metadata from JSON; None if it is missing or of another type."""
    try:
        return msgspec.json.decode(session.metadata.get(key, ""), type=type)
    except msgspec.MsgspecError:
        return None
