"""Validates the names, shapes and types of an inference request's tensors before a node runs it. Does no I/O.

They are checked against the model's `Signature`, which describes its inputs and outputs. The values are checked in
`arrays.py`. A `*_problem` function returns a message for the user, or None if all is well.

A model with `length_outputs` takes one row and gives outputs of varying length, so the node runs a request's rows one
by one and pads the outputs. It runs those of any other model that takes single rows one by one too.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Final

from msgspec.structs import replace

from fog_common.wire.data.baselines import HISTORY_INPUT, MACHINE_INPUT
from fog_common.wire.serving.deployment import Datatype, Signature, TensorSpec
from fog_common.wire.text import printable
from fog_learning.data.requests.served_columns import shape_matches
from fog_learning.serving.inference.messages import (
    LENGTH_BYTES,
    MAX_TENSOR_BYTES,
    MAX_TEXTS,
    InferRequest,
    InferTensor,
    unpack_bytes,
    unpack_texts,
)
from fog_learning.serving.inference.photo_answers import PHOTO_OUTPUTS

DTYPES: Final[dict[Datatype, str]] = {
    "BOOL": "|b1",
    "UINT8": "|u1",
    "UINT16": "<u2",
    "UINT32": "<u4",
    "UINT64": "<u8",
    "INT8": "|i1",
    "INT16": "<i2",
    "INT32": "<i4",
    "INT64": "<i8",
    "FP16": "<f2",
    "FP32": "<f4",
    "FP64": "<f8",
    "BYTES": "|O",
}
ITEM_BYTES: Final = {
    datatype: LENGTH_BYTES if datatype == "BYTES" else int(dtype[2]) for datatype, dtype in DTYPES.items()
}
"""The size of one value. For BYTES it is the minimum, the size of the length prefix."""
MAX_MEDIA_ITEMS: Final = 256
"""The most files or texts in one request."""
IMAGE_MAGIC_BYTES: Final = (b"\xff\xd8\xff", b"\x89PNG")
FILE_MAGIC_BYTES: Final = (*IMAGE_MAGIC_BYTES, b"RIFF", b"RF64", b"fLaC", b"OggS")
"""How JPEG, PNG, WAV, FLAC and Ogg files begin."""
# A Learner is the user's own training code, and to push a file is to upload it to the model registry.
HOW_TO_DECLARE: Final = (
    "to send files, give a Learner `image` or `sound`, or push an ONNX file with --image or --sound; "
    "see `fogctl docs photos-and-sound`"
)


def request_problem(request: InferRequest, signature: Signature) -> str | None:
    """Return a message that tells the user why the model cannot take the request, or None if it can."""
    if (machines := photo_machines(request.inputs, signature)) is not None:
        request = replace(request, inputs=request.inputs[:1])
        if problem := _tensor_problem(machines, TensorSpec(MACHINE_INPUT, "BYTES", request.inputs[0].shape[:1])):
            return f"input {MACHINE_INPUT!r} {problem}"
    if is_media(request.inputs, signature):
        return _media_problem(request.inputs[0], signature) or _outputs_problem(request, signature)
    if signature.baselines and signature.windows:
        return _baseline_problem(request.inputs, signature.inputs[0]) or _outputs_problem(request, signature)
    tensors_by_name = {tensor.name: tensor for tensor in request.inputs}
    pads_outputs = bool(signature.length_outputs)
    is_split = pads_outputs or runs_row_by_row(signature, [tensor.shape for tensor in request.inputs])
    for spec in signature.inputs:
        if spec.name not in tensors_by_name or len(request.inputs) != len(signature.inputs):
            return f"the model takes the inputs {_format_names(signature.inputs)}, got {_format_names(request.inputs)}"
        tensor = tensors_by_name[spec.name]
        expected = TensorSpec(spec.name, spec.datatype, (-1, *spec.shape[1:])) if is_split else spec
        if signature.windows and len(tensor.shape) in (2, 3) and tensor.shape[1:2] == spec.shape[1:2]:
            sent = prod(tensor.shape[2:])
            if sent != signature.windows.length and spec.shape[2:] == (signature.windows.length,):
                return window_problem(signature.windows.length, sent, [1, *spec.shape[1:]])
        if problem := _tensor_problem(tensor, expected):
            may_be_files = (
                tensor.datatype == "BYTES"
                and spec.datatype != "BYTES"
                and len(tensors_by_name) == 1
                and not signature.features  # a model with named input columns takes a table
            )
            return f"input {spec.name!r} {problem}" + (f"; {HOW_TO_DECLARE}" if may_be_files else "")
    if pads_outputs and request.inputs[0].shape[0] > MAX_MEDIA_ITEMS:
        return (
            f"the request has {request.inputs[0].shape[0]} rows, and the limit for this model is {MAX_MEDIA_ITEMS}; "
            "send fewer at a time"
        )
    if (
        (signature.batches or pads_outputs)
        and len(tensors_by_name) > 1
        and len({tensor.shape[:1] for tensor in request.inputs}) > 1
    ):
        return "all inputs must have the same number of rows"
    return _outputs_problem(request, signature)


def _baseline_problem(inputs: Sequence[InferTensor], spec: TensorSpec) -> str | None:
    """Its windows may be longer, and in float32, so that the clients of an earlier `kmeans` go on working."""
    by_name = {tensor.name: tensor for tensor in inputs}
    windows = by_name.get(spec.name)
    if windows is None or len(by_name.keys() & {spec.name, MACHINE_INPUT, HISTORY_INPUT}) < len(inputs):
        return f"the model takes the input {spec.name!r}, and optionally {MACHINE_INPUT!r}, got {_format_names(inputs)}"
    _, quantities, length = spec.shape
    if len(windows.shape) in (2, 3) and windows.shape[1] == quantities and (sent := prod(windows.shape[2:])) < length:
        return window_problem(length, sent, [1, quantities, length])
    rows = windows.shape[:1]
    for expected in (
        TensorSpec(spec.name, "FP32" if windows.datatype == "FP32" else "FP64", (-1, quantities, -1)),
        TensorSpec(MACHINE_INPUT, "BYTES", rows),
        TensorSpec(HISTORY_INPUT, "FP64", (*rows, 2 * quantities)),
    ):
        if expected.name in by_name and (problem := _tensor_problem(by_name[expected.name], expected)):
            return f"input {expected.name!r} {problem}"
    return None


def window_problem(length: int, sent: int, shape: list[int]) -> str:
    """Tell the sender of `sent` readings that the model takes windows of `length`, one of which has this shape."""
    return (
        f"this model needs the last {length} readings of each column, and you sent {sent}; "
        f"send them oldest first with the shape {shape}, or see `fogctl docs sensors`"
    )


def runs_row_by_row(signature: Signature, shapes: Sequence[tuple[int, ...]]) -> bool:
    """Whether inputs of these shapes are several rows, each of which needs a run of its own."""
    row_counts = {shape[0] if shape else 0 for shape in shapes}
    return signature.takes_single_rows and len(row_counts) == 1 and max(row_counts) > 1


def is_media(inputs: Sequence[InferTensor], signature: Signature) -> bool:
    """Whether a request holds files or texts, under any input name, that the node must decode for the model."""
    is_one_input = len(inputs) == 1 or photo_machines(inputs, signature) is not None
    return signature.takes_media and is_one_input and inputs[0].datatype == "BYTES"


def photo_machines(inputs: Sequence[InferTensor], signature: Signature) -> InferTensor | None:
    """Return the input that may follow the photos for the model `baseline`, which names the camera of each."""
    is_named = signature.baselines and signature.image and len(inputs) == 2 and inputs[1].name == MACHINE_INPUT
    return inputs[1] if is_named else None


def answer_specs(inputs: Sequence[InferTensor], signature: Signature) -> tuple[TensorSpec, ...]:
    """Return the outputs that answer these inputs: boxes for the photos of a detector, and otherwise the graph's own."""
    return PHOTO_OUTPUTS if signature.detector and is_media(inputs, signature) else signature.outputs


def _media_problem(tensor: InferTensor, signature: Signature) -> str | None:
    spec = signature.inputs[0]
    plural_noun = f"{signature.media_noun}s"
    if not tensor.shape or not tensor.shape[0] or tensor.shape[1:] not in ((), (1,)):
        return f"input {tensor.name!r} has shape {list(tensor.shape)}; that of {plural_noun} is [their number]"
    row_bytes = prod(signature.file_row_shape) * ITEM_BYTES[spec.datatype]
    takes_several_rows = signature.batches or signature.length_outputs or signature.takes_single_rows
    limit = min(MAX_MEDIA_ITEMS, MAX_TENSOR_BYTES // row_bytes) if takes_several_rows or signature.detector else 1
    if tensor.shape[0] > limit:
        return (
            f"the request has {tensor.shape[0]} {plural_noun}, and the limit for this model is {limit}; "
            "send fewer at a time"
        )
    unpack = unpack_bytes if signature.takes_files else unpack_texts
    try:
        unpack(tensor.data, tensor.shape[0])
    except ValueError as error:
        return f"input {tensor.name!r} {error}"
    return None


def _outputs_problem(request: InferRequest, signature: Signature) -> str | None:
    if request.outputs:
        specs = answer_specs(request.inputs, signature)
        if unknown := set(request.outputs) - {spec.name for spec in specs}:
            condition = ""
            if signature.detector:
                condition = " for a photo" if is_media(request.inputs, signature) else " for a tensor"
            return f"the model has no output {min(unknown)!r}{condition}, only {_format_names(specs)}"
        if len(set(request.outputs)) < len(request.outputs):
            return "an output is requested twice"
    return None


def _tensor_problem(tensor: InferTensor, spec: TensorSpec) -> str | None:
    if tensor.datatype != spec.datatype:
        return f"has datatype {tensor.datatype}, the model takes {spec.datatype}"
    if not shape_matches(tensor.shape, spec.shape):
        return f"has shape {list(tensor.shape)}, the model takes {list(spec.shape)}"
    if tensor.shape and min(tensor.shape) < 1:
        return f"has shape {list(tensor.shape)}, which holds no values"
    if spec.datatype == "BYTES" and prod(tensor.shape) > MAX_TEXTS:
        return f"has more than {MAX_TEXTS} strings; send fewer samples at a time"
    return data_problem(tensor)


def data_problem(tensor: InferTensor) -> str | None:
    """Return why the data does not match the tensor's shape and datatype, as the end of a sentence, or None."""
    if tensor.datatype == "BYTES":
        try:
            unpack_texts(tensor.data, prod(tensor.shape))
        except ValueError as error:
            return str(error)
    else:
        size = prod(tensor.shape) * ITEM_BYTES[tensor.datatype]
        if len(tensor.data) != size:
            return f"has {len(tensor.data)} bytes, its shape {list(tensor.shape)} needs {size}"
    return None


def _format_names(tensors: Sequence[InferTensor | TensorSpec]) -> str:
    return printable(", ".join(repr(tensor.name) for tensor in tensors), 300) or "none"


def has_free_axes(signature: Signature) -> bool:
    """Whether an input has a free axis, other than that of the rows of a batch."""
    first_checked_axis = 1 if signature.batches else 0
    return any(-1 in spec.shape[first_checked_axis:] for spec in signature.inputs)


def has_varying_cost(signature: Signature) -> bool:
    """Whether the time and memory that a request takes depend on more than its number of rows.

    That is so with free input axes, and if the values of the inputs may decide the size of an output or, in a
    detector with its own non-maximum suppression, of any tensor.
    """
    if signature.detector and signature.detector.suppresses:
        return True
    return has_free_axes(signature) or (not signature.batches and any(-1 in spec.shape for spec in signature.outputs))


def is_classifier(signature: Signature) -> bool:
    """Whether the first output has a score for each named class."""
    first = signature.outputs[0]
    return first.datatype != "BYTES" and first.shape[1:] == (len(signature.classes),)


def has_independent_rows(signature: Signature) -> bool:
    """Whether the first axis of all inputs and of the first output counts independent examples."""
    return signature.batches or all(spec.shape[:1] == (1,) for spec in (*signature.inputs, signature.outputs[0]))


def labelling_problem(signature: Signature) -> str | None:
    """Return why a model's requests cannot be stored and labelled for retraining, or None if they can."""
    if signature.detector:
        return (
            "an object detector cannot be labelled or retrained in a loop; record photos with `fogctl data record`, "
            "draw their boxes in a labelling tool, and see `fogctl docs train-a-detector`"
        )
    if signature.baselines:
        return (
            "it learns from your verdicts on its alarms, and needs no labels and no loop; "
            "run `fogctl alarms`, and then `fogctl alarms close NUMBER` with --normal or --fault NAME"
        )
    if not is_classifier(signature):
        return "labels need a classifier with named classes (a Learner names them in its attribute `classes`)"
    # A model that takes texts (`signature.text`) may have free axes.
    if not has_independent_rows(signature) or (has_free_axes(signature) and not signature.text):
        return "labels need a model whose examples are independent and of one size"
    return None
