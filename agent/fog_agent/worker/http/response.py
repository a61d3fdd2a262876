"""Builds response bodies in the Open Inference Protocol: a model's metadata, and its answers.

A model's Signature describes its inputs and outputs. A classifier gets an extra output, "class", with the class name of
each row (sample). It is an output because every client can read those, and because the protocol's parameters cannot
hold lists. `request.py` lists the specifications.
"""

from __future__ import annotations

from collections.abc import Callable
from math import prod
from typing import Any, Final

import msgspec

from fog_agent.worker.http.json_tensors import argmax_rows, json_bytes, to_json
from fog_agent.worker.http.request import MemoryCheck, ParsedRequest, skip_memory_check
from fog_agent.worker.request_errors import HttpError
from fog_common.runtime.serving_events import ServedVersions
from fog_common.wire.serving.deployment import Signature
from fog_learning.data.requests.served_columns import describe_column_order
from fog_learning.serving.inference.checks import answer_specs, is_classifier
from fog_learning.serving.inference.input_warnings import warning_texts
from fog_learning.serving.inference.messages import InferAnswer, InferTensor, pack_texts
from fog_learning.serving.inference.photo_answers import PHOTO_OUTPUTS

CLASS_OUTPUT: Final = "class"
COLUMN_ORDER_PARAMETER: Final = "column_order"
"""The response parameter that tells a client that sent unnamed values which column order was assumed."""
WARNING_PARAMETER: Final = "warning"
"""The response parameter with the signs that the model has misread the request, one on each line."""
RESPONSE_COPIES: Final = 4
"""The copies of a response while it is encoded and sent."""
CLASS_ROW_BYTES: Final = 40
"""The Python objects for one row of CLASS_OUTPUT."""


def model_metadata(served_versions: ServedVersions, signature: Signature) -> dict[str, Any]:
    class_outputs = []
    if _has_class_output(signature):
        class_outputs.append({"name": CLASS_OUTPUT, "datatype": "BYTES", "shape": signature.outputs[0].shape[:1]})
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
        "outputs": [*signature.outputs, *class_outputs],
        "parameters": {key: msgspec.json.encode(value).decode() for key, value in parameters.items() if value},
    }


def needed_outputs(request: ParsedRequest, signature: Signature) -> tuple[str, ...]:
    """Return the names of the model's outputs that the response needs. An empty tuple means all of them.

    Raise HttpError if an FP16 output is requested as JSON.
    """
    if request.flat:
        return ()
    for spec in answer_specs(request.inputs, signature):
        if spec.datatype == "FP16" and _is_requested_as_json(request, spec.name):
            raise HttpError(
                "bad_input",
                f"output {spec.name!r} is FP16, which comes as binary data only; set the parameter binary_data_output",
            )
    if CLASS_OUTPUT in request.outputs and _has_class_output(signature):
        # `signature.label` is set if the model outputs each row's class itself. Otherwise the best score decides.
        source = signature.label.output if signature.label else signature.outputs[0].name
        names = [source if name == CLASS_OUTPUT else name for name in request.outputs]
        return tuple(dict.fromkeys(names))
    return tuple(request.outputs)


def encode_answer(
    model: str,
    signature: Signature,
    request: ParsedRequest,
    answer: InferAnswer,
    argmax: Callable[[InferTensor], list[int]] = argmax_rows,
    require_memory: MemoryCheck = skip_memory_check,
) -> tuple[bytes, list[bytes]]:
    """Return the JSON of a response, and the binary data that follows it.

    `signature` belongs to the model version that answered. A caller that has numpy can pass a faster `argmax`.
    `require_memory` is asked before the response is encoded.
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
            if label := signature.label:
                # `to_json` gives JSON text in a msgspec.Raw. Encoding and decoding that turns it into a list.
                label_values = msgspec.json.decode(msgspec.json.encode(to_json(tensors[label.output])))
                class_names = label.class_names(label_values, signature.classes)
            else:
                class_names = [signature.classes[column] for column in argmax(tensors[signature.outputs[0].name])]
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
    parameters = dict(request.parameters)
    if signature.features and not request.has_named_columns:
        parameters[COLUMN_ORDER_PARAMETER] = describe_column_order(signature)
    if answer.warnings and (texts := warning_texts(answer.warnings)):
        parameters[WARNING_PARAMETER] = "\n".join(texts)
    if parameters:
        response["parameters"] = parameters
    return msgspec.json.encode(response), binary_parts


def _response_bytes(signature: Signature, tensors: dict[str, InferTensor], requested_outputs: dict[str, bool]) -> int:
    """Return about how large the response is at most."""
    size_bytes = 0
    for name, binary in requested_outputs.items():
        if (tensor := tensors.get(name)) is not None:
            size_bytes += len(tensor.data) if binary else json_bytes(tensor)
        else:  # the extra output CLASS_OUTPUT
            source = tensors[signature.label.output if signature.label else signature.outputs[0].name]
            rows = prod(source.shape[:1])
            # A single row cannot matter, and need not wait for a pass over thousands of names.
            longest_name = max(len(name.encode()) for name in signature.classes) if rows > 1 else 0
            size_bytes += rows * (CLASS_ROW_BYTES + longest_name)
    return size_bytes


def _is_requested_as_json(request: ParsedRequest, output_name: str) -> bool:
    if not request.outputs:
        return not request.binary
    return output_name in request.outputs and not request.outputs[output_name]


def _has_class_output(signature: Signature) -> bool:
    if signature.detector:
        return False
    return is_classifier(signature) and all(spec.name != CLASS_OUTPUT for spec in signature.outputs)
