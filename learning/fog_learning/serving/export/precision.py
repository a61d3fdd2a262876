"""Converts a float32 ONNX model to float16 or int8 for serving. Its inputs and outputs stay the same."""

from __future__ import annotations

import logging
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from pathlib import Path
from types import SimpleNamespace

import numpy as np
from msgspec.structs import replace
from onnx import TensorProto, helper, numpy_helper

from fog_common.errors import ConfigError
from fog_learning.core.arrays import Array
from fog_learning.serving.export.graph import BlockModel


def with_float16(model: BlockModel) -> BlockModel:
    """Return the model with its weights stored in float16. They are cast back to float32 when a session opens.

    Vectors, and tensors beyond the range of float16, stay as they are.
    """
    proto = deepcopy(model.proto)
    for tensor in proto.graph.initializer:
        if tensor.data_type == TensorProto.FLOAT and len(tensor.dims) > 1:
            name = tensor.name
            values = numpy_helper.to_array(tensor)
            if np.abs(values).max(initial=0) <= np.finfo(np.float16).max:
                tensor.CopyFrom(numpy_helper.from_array(values.astype(np.float16), f"{name}.half"))
                proto.graph.node.insert(0, helper.make_node("Cast", [tensor.name], [name], to=TensorProto.FLOAT))
    return replace(model, proto=proto, heads=_float16_heads(model))


def _float16_heads(model: BlockModel) -> dict[str, BlockModel]:
    """Return the side heads in float16, even for int8. They are small, and their scores must meet fine thresholds."""
    return {name: with_float16(head) for name, head in model.heads.items()}


def with_int8(model: BlockModel, batches: Iterable[Mapping[str, Array]]) -> BlockModel:
    """Return the model statically quantised by onnxruntime, in its QDQ (quantise-dequantise) format.

    Weights are quantised per output channel, and activations by their range on `batches`. The ends of each range are
    rounded outward to powers of two, because the exact ends would reveal values of individual rows.

    Weights use 7 bits. With 8, x86 processors without the VNNI instructions saturate and would answer differently from
    the machine that evaluated the model. Linear layers output float32, so that scores are not rounded to the 256
    values of a byte. A quantised cut point is UINT8.

    Raises ConfigError if the quantiser fails.
    """
    from onnxruntime.quantization import QDQQuantizer, QuantType, create_calibrator
    from onnxruntime.quantization.calibrate import TensorData
    from onnxruntime.quantization.quant_utils import load_model_with_shape_infer

    feeds = iter(batches)
    operators = ["Conv", "Gemm", "MatMul", "Relu", "MaxPool"]
    with tempfile.TemporaryDirectory() as folder, _silence_root_logger():
        source = Path(folder, "float32.onnx")
        source.write_bytes(model.proto.SerializeToString())
        try:
            calibrator = create_calibrator(source, operators, str(Path(folder, "calibration.onnx")))
            # Any object with `get_next` serves as a CalibrationDataReader.
            calibrator.collect_data(SimpleNamespace(get_next=lambda: next(feeds, None)))
            ranges = calibrator.compute_data()
            for name in ranges:
                lowest, highest = map(_round_out_to_power_of_two, ranges[name].range_value)
                ranges[name] = TensorData(lowest=lowest, highest=highest)
            quantiser = QDQQuantizer(
                load_model_with_shape_infer(source),
                per_channel=True,
                reduce_range=True,
                weight_qType=QuantType.QInt8,
                activation_qType=QuantType.QUInt8,
                tensors_range=ranges,
                nodes_to_quantize=[],
                nodes_to_exclude=[],
                op_types_to_quantize=operators,
                extra_options={"OpTypesToExcludeOutputQuantization": ["Gemm", "MatMul"]},
            )
            quantiser.quantize_model()
            quantiser.model.topological_sort()
        except Exception as error:  # onnxruntime's exceptions have no common base class
            raise ConfigError(f"onnxruntime cannot quantise the model: {error}") from None
    graph = quantiser.model.model.graph
    proto = deepcopy(model.proto)
    # Take only the operators and weights of the quantised graph, and keep everything else as in the original.
    del proto.graph.node[:], proto.graph.initializer[:]
    proto.graph.node.extend(graph.node)
    proto.graph.initializer.extend(graph.initializer)
    quantised = {node.input[0]: node.output[0] for node in graph.node if node.op_type == "QuantizeLinear"}
    cut_points = deepcopy(model.cut_points)
    # Cut after QuantizeLinear, because a cut before it would keep the preceding layer from computing with integers.
    for cut_point in cut_points.values():
        if cut_point.name in quantised:
            cut_point.name = quantised[cut_point.name]
            cut_point.type.tensor_type.elem_type = TensorProto.UINT8
    return replace(model, proto=proto, cut_points=cut_points, heads=_float16_heads(model))


def _round_out_to_power_of_two(end: Array) -> Array:
    """Round away from 0 to a power of two. The quantiser includes 0 in every range, so this only widens it."""
    with np.errstate(divide="ignore"):
        return np.asarray(np.sign(end) * np.exp2(np.ceil(np.log2(np.abs(end)))), end.dtype)


@contextmanager
def _silence_root_logger() -> Iterator[None]:
    """Drop the advice that the quantiser logs to the root logger."""

    def drop_record(record: logging.LogRecord) -> bool:
        return False

    logging.root.addFilter(drop_record)
    try:
        yield
    finally:
        logging.root.removeFilter(drop_record)
