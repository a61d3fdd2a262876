"""Measures what decoding and non-maximum suppression add to a bare ONNX Runtime session of a detector.

    python -m bench.boxes.decoding [FILE.onnx [--photo FILE] [--classes A,B] [--boxes FORM] [--image KEY=VALUE]]

Without a file, the models are made up: convolutions with about the FLOPs of YOLOv8n at that size, and a head with
planted objects, each of which has 10 candidates. A file is checked as a push would check it. Times are the medians of
CPU time on one thread. "Evaluation" is the low threshold at which mAP is computed.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

import numpy as np
from msgspec.structs import replace
from onnx import TensorProto, helper

from fog_common.wire.data.boxes import MAX_BOXES
from fog_learning.core.arrays import Array
from fog_learning.serving.export.declarations import write_boxes_declaration
from fog_learning.serving.export.graph import GraphWriter
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.serving.inference.detections import decode_detections, photo_feed
from fog_learning.serving.inference.media import file_rows
from fog_learning.serving.inference.onnx_sessions import runtime_session
from fogctl.commands.registry import parse_declaration
from foglearn.registry import model_source

MAX_ADDED: Final = 0.10
EVALUATION_SCORE: Final = 0.001
CLASS_COUNT: Final = 80


def planted_head(side: int, candidates: int, objects: int) -> Array:
    """Return (candidates, 4 + classes), with low scores everywhere but on the objects."""
    rng = np.random.default_rng(0)
    boxes = np.hstack([rng.uniform(0, side, (candidates, 2)), rng.uniform(side / 30, side / 8, (candidates, 2))])
    scores = rng.uniform(0, 0.01, (candidates, CLASS_COUNT))
    for rows in rng.permutation(candidates)[: 10 * objects].reshape(objects, 10):
        boxes[rows] = boxes[rows[0]] * rng.uniform(0.998, 1.002, (10, 4))
        scores[rows, rng.integers(3)] = rng.uniform(0.3, 0.95, 10)
    return np.hstack([boxes, scores])


def made_up_model(side: int, form: str, output: Array) -> bytes:
    """Return a detector that computes convolutions, and then gives `output` for any photo."""
    rng = np.random.default_rng(0)
    writer = GraphWriter()
    writer.graph.input.append(helper.make_tensor_value_info("images", TensorProto.FLOAT, [1, 3, side, side]))
    value, channels = "images", 3
    for layer, (width, stride) in enumerate([(16, 2), (32, 2), (64, 2), *[(64, 1)] * 17]):
        weights = writer.constant(f"weights{layer}", rng.normal(0, (4.5 * channels) ** -0.5, (width, channels, 3, 3)))
        value = writer.node("Conv", [value, weights], f"conv{layer}", strides=[stride] * 2, pads=[1] * 4)
        value, channels = writer.node("Relu", [value], f"relu{layer}"), width
    zero = writer.node("Mul", [writer.node("ReduceMean", [value], "mean", keepdims=0), writer.constant("0", 0)], "zero")
    writer.node("Add", [zero, writer.constant("planted", output[None])], "output0")
    writer.graph.output.append(helper.make_tensor_value_info("output0", TensorProto.FLOAT, [1, *output.shape]))
    write_boxes_declaration(writer.proto, {"form": form, "classes": list(map(str, range(CLASS_COUNT)))})
    return bytes(writer.proto.SerializeToString())


def made_up_models() -> Iterator[tuple[str, bytes]]:
    yield "yolo 640, 5 objects", made_up_model(640, "yolo", planted_head(640, 8400, 5).T)
    yield "yolo 640, 60 objects", made_up_model(640, "yolo", planted_head(640, 8400, 60).T)
    yield "yolo 320, 60 objects", made_up_model(320, "yolo", planted_head(320, 2100, 60).T)
    head = planted_head(640, 25200, 60)
    yield "yolov5 640, 60 objects", made_up_model(640, "yolov5", np.insert(head, 4, head[:, 4:].max(1) ** 0.5, axis=1))
    rng = np.random.default_rng(0)
    corners = rng.uniform(0, 600, (100_000, 2))
    rows = np.column_stack([corners, corners + 20, rng.uniform(0.3, 1, 100_000), rng.integers(0, CLASS_COUNT, 100_000)])
    yield "rows 640, 100 000 boxes", made_up_model(640, "rows", rows)


def median_ms(call: Callable[[], object], repeats: int) -> float:
    call()
    seconds = []
    for _ in range(repeats):
        start = time.process_time()
        call()
        seconds.append(time.process_time() - start)
    return 1000 * median(seconds)


def measure(title: str, content: bytes, photo: Path | None, repeats: int) -> bool:
    """Print a line for the model's own threshold and one for that of an evaluation. Return whether the first holds."""
    files = export_source(content)
    signature = files.export.signature
    if not signature.detector:
        sys.exit(f"{title} is not taken for a detector. {' '.join(files.export.notes or ())}")
    noise = np.random.default_rng(0).random((1, *signature.file_row_shape)).astype(DTYPES[signature.inputs[0].datatype])
    feed = photo_feed(signature, file_rows([photo], signature) if photo else noise)
    session = runtime_session(files.full_model_bytes)
    names = [spec.name for spec in signature.outputs]
    outputs = dict(zip(names, session.run(names, feed), strict=True))
    session_ms = median_ms(partial(session.run, names, feed), repeats)
    shares = []
    for label, min_score in ((title, signature.detector.min_score), ("  evaluation", EVALUATION_SCORE)):
        with_score = replace(signature, detector=replace(signature.detector, min_score=min_score))
        decoding_ms = median_ms(partial(decode_detections, with_score, outputs), repeats)
        (found,) = decode_detections(with_score, outputs)
        shares.append(decoding_ms / session_ms)
        sys.stdout.write(f"{label:26}{len(found.scores):6}{session_ms:12.1f}{decoding_ms:13.2f}{shares[-1]:8.1%}\n")
    return shares[0] <= MAX_ADDED


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path, nargs="?")
    parser.add_argument("--photo", type=Path, help="default: noise")
    parser.add_argument("--classes", default="")
    parser.add_argument("--boxes", action="append")
    parser.add_argument("--image", action="append")
    parser.add_argument("--repeats", type=int, default=15)
    options = parser.parse_args()
    models = made_up_models()
    if options.file:
        declaration = parse_declaration(options.image, None, options.classes, options.boxes)
        source = declaration.apply_to(options.file, model_source(options.file))
        models = iter([(options.file.name, source if isinstance(source, bytes) else source.read_bytes())])
    sys.stdout.write(f"{'model':26}{'boxes':>6}{'session ms':>12}{'decoding ms':>13}{'added':>8}\n")
    results = [measure(title, content, options.photo, options.repeats) for title, content in models]
    sys.stdout.write(
        f"At most {MAX_BOXES} boxes are kept. The target is {MAX_ADDED:.0%}: {'met' if all(results) else 'MISSED'}.\n"
    )
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
