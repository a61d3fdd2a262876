"""Answers of a model that nodes serve to the rows of a file. Needs no torch."""

from __future__ import annotations

import dataclasses
import re
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from fog_agent.http.errors import HttpError
from fog_agent.http.request import parse_request
from fog_common.errors import ConfigError, WireError
from fog_common.wire.serving import Signature, TensorSpec
from fog_learning.data import Columns
from fog_learning.data.asked import Asked, matched
from fog_learning.inference.checks import DTYPES, fits, request_problem
from fog_learning.inference.messages import InferAnswer, InferRequest, InferTensor
from fogctl.rows import WHOLE, fitting_rows, row_answers, source_files
from foglearn.inference import InferenceClient

if TYPE_CHECKING:
    Array = np.ndarray[Any, Any]

REQUEST_BYTES: Final = 1 << 19
REQUEST_ROWS: Final = 256
"""A file with more is sent in several requests."""
SUFFIXES: Final = {rb"\x89PNG": ".png", rb"\xff\xd8": ".jpg", rb"\x93NUMPY": ".npy", rb"PK\x03\x04": ".npz", rb"\s*[\[{]": ".json", rb"": ".csv"}
"""Pattern of the first bytes of standard input -> its format."""


def served_answers(model: InferenceClient, words: Sequence[str], id: str, deadline_s: float) -> dict[str, Any]:
    """The data of --json: that of `row_answers` for the first output, all `outputs`, and which version and nodes gave them.

    words: FILE, `-`, or NAME=FILE for each input. deadline_s: of each request. ConfigError if the rows do not fit; errors of `infer`.
    """
    asked, arrays = _piped(model.signature) if list(words) == ["-"] else _read(words, model.signature)
    replies, version = [], 0
    for number, inputs in enumerate(_requests(arrays, model.signature)):
        replies.append(model.infer(inputs, f"{id}-{number}" if id and number else id, deadline_s, version))
        version = replies[0][1].version  # during a rollout, too, one version answers for the whole file
    signature = model.signature_of(version)
    outputs = _joined(replies, signature)
    first = outputs[signature.outputs[0].name]
    if first.shape[:1] != (len(asked.names),):  # not one answer for each row
        asked, first = Asked(asked.x, ("all",)), first[None]
    first = first.reshape(len(first), -1)
    if asked.targets is not None and asked.targets.size != first.size:  # classes of a model that does not name them
        asked = dataclasses.replace(asked, targets=None)
    return {
        "model": model.route.model,
        "version": version,
        "nodes": sorted({node for node, _ in replies}),
        "id": replies[0][1].id,
        **row_answers(asked, first, signature.classes if first.shape[1] == len(signature.classes) else ()),
        "outputs": {name: values.tolist() for name, values in outputs.items()},
    }


def _piped(signature: Signature) -> tuple[Asked, list[Array]]:
    content = sys.stdin.buffer.read()
    if not content.strip():
        raise ConfigError("standard input is empty; pipe rows into it, or name a FILE")
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "stdin" + next(suffix for pattern, suffix in SUFFIXES.items() if re.match(pattern, content)))
        file.write_bytes(content)
        try:
            return _read([str(file)], signature)
        except ConfigError as error:
            raise ConfigError(str(error).replace(str(file), "standard input")) from None


def _read(words: Sequence[str], signature: Signature) -> tuple[Asked, list[Array]]:
    """(names and labels of the rows, the array of each input)."""
    specs = signature.inputs
    places = source_files(words, [spec.name for spec in specs] if len(specs) > 1 else ())
    if WHOLE in places and (arrays := _posted(places[WHOLE], signature)):
        return matched({WHOLE: Asked(np.atleast_1d(arrays[0]), ())})[0], arrays
    if len(places) != len(specs):
        raise ConfigError(f"the model takes a file for each input: {' '.join(f'{spec.name}=FILE' for spec in specs)}")
    files = {}
    for spec in specs:
        source = spec.name if len(specs) > 1 else WHOLE
        columns = Columns(features=signature.features if spec is specs[0] else (), numbers=not signature.classes)
        files[f"{source}={places[source]}".removeprefix("=")] = fitting_rows(places[source], columns, spec.shape[1:], source)
    asked, rows = matched(files)
    for file, own in zip(files, rows, strict=True):
        if own.min() < 0:
            raise ConfigError(f"{file} has no row {asked.names[own.argmin()]}; a served model needs all its inputs")
    return asked, [_cast(file, files[file].x[own], spec) for file, own, spec in zip(files, rows, specs, strict=True)]


def _posted(file: Path, signature: Signature) -> list[Array]:
    """The inputs of a file that holds the body of an HTTP request; [] for any other file."""
    if file.suffix.lower() != ".json" or not file.is_file() or not re.search(rb'"inputs"\s*:\s*\[', content := file.read_bytes()):
        return []
    try:
        inputs = parse_request(content).inputs
    except HttpError as error:
        raise ConfigError(f"{file}: {error}") from None
    if problem := request_problem(InferRequest(inputs), signature):
        raise ConfigError(f"{file}: {problem}")
    return [_array(tensor) for spec in signature.inputs for tensor in inputs if tensor.name == spec.name]


def _cast(file: str, x: Array, spec: TensorSpec) -> Array:
    with np.errstate(all="ignore"):
        cast = x.astype(DTYPES[spec.datatype])
    if (np.isfinite(cast) != np.isfinite(x) if cast.dtype.kind == "f" else cast != x).any():
        raise ConfigError(f"{file} has a value that {spec.datatype}, which the model takes, cannot hold")
    return cast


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
            parts[spec.name].append(_array(tensors[spec.name]))
    return {name: np.concatenate(each) if len(each) > 1 else each[0] for name, each in parts.items()}


def _array(tensor: InferTensor) -> Array:
    return np.frombuffer(tensor.data, DTYPES[tensor.datatype]).reshape(tensor.shape)
