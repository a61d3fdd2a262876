"""Builds HTTP responses, and their bodies in the Open Inference Protocol: a model's metadata, and its answers.

A classifier gets an extra output, "class", with the class name of each row. It is an output because every client can
read those, and because the protocol's parameters cannot hold lists. `request.py` lists the specifications.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import prod
from typing import Any, Final, NamedTuple

import msgspec

from fog_agent.worker.http.json_tensors import argmax_rows, json_bytes, to_json
from fog_agent.worker.http.request import MemoryCheck, ParsedRequest, skip_memory_check
from fog_agent.worker.request_errors import HttpError
from fog_common.runtime.serving_events import ServedVersions
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.data.requests.served_columns import describe_column_order
from fog_learning.serving.inference.checks import answer_specs, is_classifier
from fog_learning.serving.inference.input_warnings import warning_texts
from fog_learning.serving.inference.messages import InferAnswer, InferTensor, pack_texts
from fog_learning.serving.inference.photo_answers import PHOTO_OUTPUTS

CLASS_OUTPUT: Final = "class"
RESPONSE_COPIES: Final = 4
"""The copies of a response while it is encoded and sent."""
CLASS_ROW_BYTES: Final = 40
"""The Python objects for one row of CLASS_OUTPUT."""


class HttpResponse(NamedTuple):
    body: bytes
    status: int = 200
    headers: Mapping[str, object] = {}
    media_type: str = "application/json"


def error_response(error: HttpError) -> HttpResponse:
    return HttpResponse(error.body, error.status, error.headers or {})


def model_metadata(served_versions: ServedVersions, signature: Signature) -> dict[str, Any]:
    class_output = TensorSpec(CLASS_OUTPUT, "BYTES", signature.outputs[0].shape[:1])
    parameters = {
        "classes": signature.detector.classes if signature.detector else signature.classes,
        "features": signature.features,  # the names of the input's columns
        "needs_names": signature.needs_names,
        "columns": signature.columns,  # their types, unless all are plain numbers
        "windows": signature.windows,  # how a client cuts a time series into samples
        "conventions": signature.conventions,  # how the training tables wrote times and missing values
        "image": signature.accepted_image,  # this and the next two are set if the node itself decodes such inputs
        "sound": signature.sound,
        "text": signature.text,
        "detector": signature.detector,
        # `inputs` and `outputs` describe a request with tensors, so a client that builds one from them finds its answer.
        "photo_outputs": PHOTO_OUTPUTS if signature.detector else (),
    }
    return {
        "name": served_versions.model,
        "versions": [str(version) for version in sorted(served_versions.signatures)],
        "platform": "onnx_onnxv1",
        "inputs": signature.inputs,
        "outputs": [*signature.outputs, class_output] if _has_class_output(signature) else signature.outputs,
        "parameters": {key: msgspec.json.encode(value).decode() for key, value in parameters.items() if value},
    }


def needed_outputs(request: ParsedRequest, signature: Signature) -> tuple[str, ...]:
    """Return the names of the model's outputs that the response needs. An empty tuple means all of them.

    Raise HttpError if an FP16 output is requested as JSON.
    """
    if request.flat:
        return ()
    for spec in answer_specs(request.inputs, signature):
        is_binary = request.outputs.get(spec.name, True) if request.outputs else request.binary
        if spec.datatype == "FP16" and not is_binary:
            raise HttpError(
                "bad_input",
                f"output {spec.name!r} is FP16, which comes as binary data only; set the parameter binary_data_output",
            )
    if CLASS_OUTPUT in request.outputs and _has_class_output(signature):
        names = [_class_source(signature) if name == CLASS_OUTPUT else name for name in request.outputs]
        return tuple(dict.fromkeys(names))
    return tuple(request.outputs)


def encode_answer(
    model: str,
    signature: Signature,
    request: ParsedRequest,
    answer: InferAnswer,
    require_memory: MemoryCheck = skip_memory_check,
) -> tuple[bytes, list[bytes]]:
    """Return the JSON of a response, and the binary data that follows it.

    `signature` belongs to the model version that answered. `require_memory` is asked before the response is encoded.
    """
    tensors = {tensor.name: tensor for tensor in answer.outputs}
    # Maps each output's name to whether it is wanted as binary data. If the request names none, all are returned.
    requested_outputs = request.outputs or dict.fromkeys(
        [*tensors, CLASS_OUTPUT] if _has_class_output(signature) else tensors, request.binary
    )
    subject = "the answer" if all(requested_outputs.values()) else "the answer, as JSON and not as binary data,"
    require_memory(subject, RESPONSE_COPIES * _response_bytes(signature, tensors, requested_outputs))
    outputs = []
    binary_parts = []
    for name, binary in requested_outputs.items():
        data: Any
        if (tensor := tensors.get(name)) is not None:
            output: dict[str, Any] = {"name": name, "datatype": tensor.datatype, "shape": tensor.shape}
            data = tensor.data if binary else to_json(tensor)
        else:  # the extra output CLASS_OUTPUT
            source = tensors[_class_source(signature)]
            if label := signature.label:
                class_names = label.class_names(msgspec.json.decode(to_json(source)), signature.classes)
            else:
                class_names = [signature.classes[column] for column in argmax_rows(source)]
            output = {"name": name, "datatype": "BYTES", "shape": [len(class_names)]}
            data = pack_texts(class_names) if binary else class_names
        if binary:
            output["parameters"] = {"binary_data_size": len(data)}
            binary_parts.append(data)
        else:
            output["data"] = data
        outputs.append(output)
    response: dict[str, Any] = {
        "model_name": model,
        "model_version": str(answer.version),
        "id": request.id,
        "outputs": outputs,
    }
    if parameters := request.parameters | answer_notes(signature, request, answer):
        response["parameters"] = parameters
    return msgspec.json.encode(response), binary_parts


def answer_notes(signature: Signature, request: ParsedRequest, answer: InferAnswer) -> dict[str, str]:
    """Return the column order that was assumed for unnamed values, and the signs that the model has misread them."""
    notes = {}
    if signature.features and not request.has_named_columns:
        notes["column_order"] = describe_column_order(signature)
    if answer.warnings and (texts := warning_texts(answer.warnings)):
        notes["warning"] = "\n".join(texts)
    return notes


def class_name_bytes(signature: Signature, rows: int) -> int:
    """Return the most bytes that the rows' class names take. A single row need not wait for a pass over the names."""
    return rows * max((len(name.encode()) for name in signature.classes), default=0) if rows > 1 else 0


def _class_source(signature: Signature) -> str:
    """Return the output that gives the class: the model's own label if it has one, and otherwise its scores."""
    return signature.label.output if signature.label else signature.outputs[0].name


def _response_bytes(signature: Signature, tensors: dict[str, InferTensor], requested_outputs: dict[str, bool]) -> int:
    """Return about how large the response is at most."""
    size_bytes = 0
    for name, binary in requested_outputs.items():
        if (tensor := tensors.get(name)) is not None:
            size_bytes += len(tensor.data) if binary else json_bytes(tensor)
        else:  # the extra output CLASS_OUTPUT
            rows = prod(tensors[_class_source(signature)].shape[:1])
            size_bytes += rows * CLASS_ROW_BYTES + class_name_bytes(signature, rows)
    return size_bytes


def _has_class_output(signature: Signature) -> bool:
    return (
        not signature.detector
        and is_classifier(signature)
        and CLASS_OUTPUT not in [spec.name for spec in signature.outputs]
    )
