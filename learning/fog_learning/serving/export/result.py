"""Converts the result of a training job to one float32 ONNX model, for serving. Does not import torch.

The ONNX model takes raw rows and applies the scale by itself.

It also writes the class `unknown` as ONNX. `models/unknown.py` describes it.

It also writes what follows the base in the model `baseline` for photos. `sums/baseline/photos/outputs.py` is its twin.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import prod
from typing import Final

import msgspec
import numpy as np
from onnx import TensorProto, helper

from fog_common.errors import ConfigError, Refused
from fog_common.ids import is_id
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.data.anomalies import ANOMALY_OUTPUT, SCORE_OUTPUT, THRESHOLD_KEY
from fog_common.wire.data.baselines import MACHINE_INPUT, MACHINE_OUTPUT
from fog_common.wire.data.boxes import DEFAULT_MIN_SCORE, Detector
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.tensors import Buffer
from fog_common.wire.types import MAX_FLEET_ITEMS, MAX_ITEMS
from fog_learning.core.arrays import Array, Arrays, to_float64
from fog_learning.core.model_card import (
    anomaly_threshold,
    check_no_missing_blocks,
    check_shapes,
    joint_spec,
    node_inputs,
    output_names,
    read_card,
    recorded_sound,
    served_model,
    source_inputs,
)
from fog_learning.job.detector import is_detector
from fog_learning.job.model_traits import traits_of
from fog_learning.job.pretrained import PATCHES_OUTPUT, frozen_base_of
from fog_learning.job.registry_model import card_learner
from fog_learning.models import is_custom_model, resolve_model
from fog_learning.models.baseline import THRESHOLD_SCORE, read_baselines
from fog_learning.models.detector import DETECTOR_MAX_OVERLAP
from fog_learning.models.layers import Shape
from fog_learning.models.photo_baseline import SCORED_PATCHES, PhotoBaselines, read_photo_baselines
from fog_learning.models.pretrained.specs import is_full_pretrained_network
from fog_learning.models.spec import ModelSpec
from fog_learning.models.sums import has_patches
from fog_learning.models.unknown import (
    CLASS_MEANS,
    NEVER,
    STEEPNESS,
    WHITENING,
    unknown_offsets,
    unknown_shapes,
    with_unknown,
)
from fog_learning.serving.export.baseline import build_baseline_model
from fog_learning.serving.export.centres import write_distance_score, write_worst_region
from fog_learning.serving.export.declarations import write_detector_declaration, write_sound_declaration
from fog_learning.serving.export.detector_head import write_detector_head
from fog_learning.serving.export.graph import INPUT, BlockModel, GraphWriter
from fog_learning.serving.export.heads import build_side_heads
from fog_learning.serving.export.scale import write_output, write_scaled_input
from fog_learning.serving.export.zoo import joint_flops, write_blocks, write_joint_model
from fog_learning.serving.inference.input_review import TRAINING_TABLE_KEY, training_table
from fog_learning.sums.baseline.photos.outputs import SceneScorer


def build_photo_baseline_model(model: PhotoBaselines, grid: Shape, inputs: Inputs) -> BlockModel:
    """The input `machine` has a default, so the file also runs on photos alone."""
    scenes = model.all_scenes
    scorer = SceneScorer(scenes)
    _, places, width = scorer.means.shape
    writer = GraphWriter()
    add = writer.add
    writer.graph.input.append(
        helper.make_tensor_value_info(writer.constant(MACHINE_INPUT, [0], np.int64), TensorProto.INT64, [None])
    )
    machines = add("Expand", MACHINE_INPUT, add("Shape", PATCHES_OUTPUT, end=1), name=MACHINE_OUTPUT)
    patches = add("Flatten", add("Transpose", PATCHES_OUTPUT, perm=[0, 2, 3, 1]))
    means = add("Cast", scorer.means.reshape(len(scenes), -1).astype(np.float16), to=TensorProto.FLOAT)

    # The nearest scene has the least |means|² - 2 patches·means.
    own_scenes = map(model.scenes_of, range(len(model.cameras) + 1))
    is_allowed = [[scene in allowed for scene in scenes] for allowed in own_scenes]
    squares = np.where(is_allowed, np.square(scorer.means).sum((1, 2)), 1e30).astype(np.float32)
    products = add("Transpose", add("MatMul", means, add("Transpose", patches)))
    nearest = add("ArgMin", add("Sub", add("Gather", squares / 2, machines), products), axis=1, keepdims=0)

    offsets = add("Reshape", add("Sub", patches, add("Gather", means, nearest)), [0, places, width])
    whitening = add("Cast", add("Gather", scorer.whitenings, nearest), to=TensorProto.FLOAT)
    patch_scores = add("ReduceSumSquare", add("MatMul", offsets, whitening), [2], keepdims=0)
    write_distance_score(writer, patch_scores, places, SCORED_PATCHES)
    _write_verdict(writer, THRESHOLD_SCORE)
    write_worst_region(writer, patch_scores, grid)
    writer.output(MACHINE_OUTPUT, TensorProto.INT64)
    writer.describe({"image": inputs.image, "baselines": model.for_signature(), THRESHOLD_KEY: THRESHOLD_SCORE})
    return BlockModel(writer.proto, {}, 2 * places * width * (width + len(scenes)))


def _write_verdict(writer: GraphWriter, threshold: float) -> None:
    """Declare two outputs: the score, and whether it exceeds the threshold."""
    # Negating the comparison makes a NaN score an anomaly.
    writer.add("Not", writer.add("LessOrEqual", SCORE_OUTPUT, float(threshold)), name=ANOMALY_OUTPUT)
    writer.output(SCORE_OUTPUT, TensorProto.DOUBLE)
    writer.output(ANOMALY_OUTPUT, TensorProto.BOOL)


def write_unknown(
    writer: GraphWriter, features: str, scores: str, weights: Mapping[str, Array], classes: tuple[str, ...]
) -> str:
    """Take the scores of these classes, and return the name of those that include `unknown`."""
    add, offsets = writer.add, np.array(unknown_offsets(classes), np.float32)
    whitened = add("Unsqueeze", add("MatMul", features, weights[WHITENING]), [1])
    novelty = add("ReduceMin", add("ReduceSumSquare", add("Sub", whitened, weights[CLASS_MEANS]), [2], keepdims=0), [1])
    lead = add("Mul", add("Sub", novelty, np.float32(1)), np.float32(STEEPNESS))
    unknown = add("Add", add("Add", add("ReduceMax", scores, [1]), lead), offsets)
    return add("Max", add("Pad", scores, [0, 0, 0, len(offsets) - len(classes)], np.float32(NEVER)), unknown)


def _write_reconstruction_score(writer: GraphWriter, scaled: str, reconstructed: str, shape: Shape) -> None:
    """Add an autoencoder's score of each row, which is the largest mean squared error of any column.

    `scaled` names the model's (batch, *shape) inputs and `reconstructed` its outputs.
    """
    add, by_column_shape = writer.add, (shape[0], prod(shape[1:]))
    errors = add("Sub", writer.reshape(reconstructed, by_column_shape), writer.reshape(scaled, by_column_shape))
    errors = add("Cast", errors, to=TensorProto.DOUBLE)
    add("ReduceMax", add("ReduceMean", add("Mul", errors, errors), [2], keepdims=0), [1], name=SCORE_OUTPUT, keepdims=0)


def _write_anomaly_outputs(writer: GraphWriter, scaled: str, value: str, spec: ModelSpec, threshold: float) -> None:
    """End the graph with an anomaly score for each row, whether that exceeds the threshold, and where in a photo.

    `scaled` names the model's inputs and `value` its outputs. The blocks lose their names, because an autoencoder's
    score needs the inputs, which cross every cut, and `kmeans` has only one block.
    """
    if traits_of(spec.name).gives_distances:
        write_distance_score(writer, value, spec.classes)
    else:
        _write_reconstruction_score(writer, scaled, value, spec.input_shape)
    _write_verdict(writer, threshold)
    if has_patches(spec):
        write_worst_region(writer, value, spec.input_shape[1:])
        writer.proto.metadata_props.add(key=THRESHOLD_KEY, value=str(threshold))
    writer.cut_points.clear()


ERROR_SUBJECT: Final = "the file"
"""How error messages refer to the result."""
ModuleWriter = Callable[[GraphWriter, str, ModelSpec, Buffer], tuple[str, int]]
"""Adds the blocks of a custom module to a graph.

It takes the writer, the name of the scaled rows, the architecture's spec and the result's bytes. It returns the name of
the output and the FLOPs of one row.
"""

JointWriter = Callable[[GraphWriter, list[str], ModelSpec, Mapping[str, Inputs], Buffer], tuple[str, int]]
"""Like ModuleWriter for several sources. It takes a list of names, and each source's inputs after the spec."""


def build_result_model(
    content: Buffer,
    card: ModelCard | None = None,
    write_module: ModuleWriter | None = None,
    write_multi_source: JointWriter | None = None,
) -> BlockModel:
    """Build the ONNX model of a result.

    For a model with a frozen base, the graph has no input yet. It begins with the base's output, and has
    the outputs and the metadata of the whole model.

    Args:
        card: A model card to use instead of the file's.
        write_module: Converts a custom or pretrained module, which needs torch.
        write_multi_source: Converts a custom module with several sources.

    Raises:
        ConfigError: The file is not a result, blocks are missing, or the card does not match the weights.
        Refused: The result comes from a Learner (the user's own training code), or has a custom torch module for which
            no writer was given.
    """
    card, inputs = read_card(ERROR_SUBJECT, content, card)
    if (learner := card_learner(card)) is not None:
        raise Refused(
            f"{ERROR_SUBJECT} is the result of the Learner {learner.reference}, "
            "which only a node with its code and torch can export"
        )
    if len(card.sources) > MAX_ITEMS or not all(map(is_id, card.sources)):
        raise ConfigError(
            f"{ERROR_SUBJECT} may have {MAX_ITEMS} sources, with names of lower-case letters, digits and -"
        )
    if traits_of(card.model.get("name")).learns_machines:
        return _build_baselines(content, card, inputs)
    writer = GraphWriter()
    arrays = Arrays.decode(content)
    if is_detector(card.model):
        return _build_detector(writer, card, inputs, arrays)
    heads = {}
    # With "" as the node, each source uses the scale of its own node.
    if sources := source_inputs(ERROR_SUBJECT, card, inputs, ""):
        values = [write_scaled_input(writer, name, [source]) for name, source in sources.items()]
        features = next(iter(sources.values())).features
        if is_custom_model(card.model) and write_multi_source is not None:
            spec = resolve_model(card.model, inputs.shape, card.outputs)
            value, flops = write_multi_source(writer, values, spec, sources, content)
        else:
            joint = joint_spec(ERROR_SUBJECT, card, sources, arrays)
            value = write_joint_model(writer, values, joint, _cast_to_float32(arrays))
            flops = joint_flops(joint)
            spec = joint.full_model
    else:
        features = inputs.features
        spec, inputs = served_model(card, inputs)
        value = scaled = _write_model_input(writer, card, inputs, spec)
        if not spec.factory:  # built-in layers, which need no torch code to construct them
            check_no_missing_blocks(ERROR_SUBJECT, card, spec, arrays)
            check_shapes(ERROR_SUBJECT, spec, spec.parameter_shapes() | unknown_shapes(card.model, spec), arrays)
            weights = _cast_to_float32(arrays)
            value = write_blocks(writer, value, spec, weights)
            flops = sum(block.flops for block in spec.facts())  # the facts are each block's sizes and costs
            heads = build_side_heads(spec, writer.cut_points, weights)
        elif write_module is None:
            kind = "a network of transformers" if is_full_pretrained_network(spec) else "a custom module"
            raise Refused(f"model {spec.factory} is {kind}, which only a node with torch can export")
        else:
            value, flops = write_module(writer, value, spec, content)
    threshold = None if sources else anomaly_threshold(ERROR_SUBJECT, card, spec)
    has_invalid_output_count = threshold is None and not inputs.label_shape and not 0 < spec.classes <= MAX_FLEET_ITEMS
    if has_invalid_output_count or len(writer.cut_points) > MAX_ITEMS:
        raise ConfigError(
            f"{ERROR_SUBJECT} has {spec.classes} outputs and {len(writer.cut_points)} blocks; "
            f"allowed are 1 to {MAX_FLEET_ITEMS} and {MAX_ITEMS}"
        )
    # Only a regression has a `target_shift`.
    if heads and (card.loss != "cross_entropy" or inputs.target_shift):
        raise ConfigError(f"{ERROR_SUBJECT} has side heads, which only a classifier can have")
    classes = () if inputs.label_shape else output_names(card, inputs, spec)
    if classes and not sources and unknown_shapes(card.model, spec):
        value, classes = write_unknown(writer, scaled, value, weights, classes), with_unknown(classes)
        write_output(writer, value, inputs, len(classes))
    elif threshold is None:
        write_output(writer, value, inputs, spec.classes)
    else:
        _write_anomaly_outputs(writer, scaled, value, spec, threshold)
    if not sources and (sound := recorded_sound(inputs)):
        write_sound_declaration(writer.proto, sound)
    writer.describe(
        {
            "classes": classes,
            "features": features,
            "windows": inputs.windows,  # how a client cuts a time series into examples
            "image": not sources and inputs.image,
            "text": not sources and inputs.text,
            "conventions": inputs.conventions != TableConventions() and inputs.conventions,
            TRAINING_TABLE_KEY: not sources and training_table(inputs),
            "needs_names": inputs.needs_names,
        }
    )
    return BlockModel(writer.proto, writer.cut_points, flops, heads)


def _build_baselines(content: Buffer, card: ModelCard, inputs: Inputs) -> BlockModel:
    if frozen_base_of(card.model) is None:
        return build_baseline_model(read_baselines(ERROR_SUBJECT, content, inputs), inputs)
    spec, inputs = served_model(card, inputs)
    model = read_photo_baselines(ERROR_SUBJECT, content, spec.input_shape)
    return build_photo_baseline_model(model, spec.input_shape[1:], inputs)


def _build_detector(writer: GraphWriter, card: ModelCard, inputs: Inputs, arrays: Arrays) -> BlockModel:
    spec, inputs = served_model(card, inputs)
    if card.loss != "boxes" or card.sources or not inputs.image:
        raise ConfigError(f"{ERROR_SUBJECT}: its model is a detector, but it was not trained on photos with boxes")
    check_no_missing_blocks(ERROR_SUBJECT, card, spec, arrays)
    check_shapes(ERROR_SUBJECT, spec, spec.parameter_shapes(), arrays)
    features = _write_model_input(writer, card, inputs, spec)
    write_detector_head(writer, features, spec, _cast_to_float32(arrays), inputs.image.size)
    min_score = DEFAULT_MIN_SCORE if card.min_score is msgspec.UNSET else card.min_score
    detector = Detector("yolo", output_names(card, inputs, spec), min_score, DETECTOR_MAX_OVERLAP)
    write_detector_declaration(writer.proto, detector)
    writer.describe({"image": inputs.image})
    return BlockModel(writer.proto, writer.cut_points, spec.flops)


def _write_model_input(writer: GraphWriter, card: ModelCard, inputs: Inputs, spec: ModelSpec) -> str:
    """Return the name of the first block's input, which is the scaled rows or the output of a frozen base."""
    if (base := frozen_base_of(card.model)) is not None:
        return base.pinned.output_name
    scaled = write_scaled_input(writer, INPUT, _input_scales(card, inputs), card.scale == "per_node")
    if spec.input_shape != inputs.shape:
        raise ConfigError(
            f"{ERROR_SUBJECT}: its model takes examples of shape {spec.input_shape}, its rows have {inputs.shape}"
        )
    return scaled


def _input_scales(card: ModelCard, inputs: Inputs) -> list[Inputs]:
    """Return the job's single scale, or the scale of each node."""
    if card.scale != "per_node":
        return [node_inputs(ERROR_SUBJECT, card, inputs, "")]
    if not card.scales:
        raise ConfigError(
            f"each node of {card.job} scaled its data separately (data.scale: per_node), and none has shared its scale"
        )
    return [node_inputs(ERROR_SUBJECT, card, inputs, node) for node in card.scales]


def _cast_to_float32(arrays: Mapping[str, Array]) -> dict[str, Array]:
    with np.errstate(all="ignore"):
        weights = {
            name: array if array.dtype == np.float32 else to_float64(array).astype(np.float32)
            for name, array in arrays.items()
        }
    if non_finite := next((name for name, array in weights.items() if not np.isfinite(array).all()), None):
        raise ConfigError(
            f"{ERROR_SUBJECT}: {non_finite} is not finite in float32; train the model again, with a lower learning rate"
        )
    return weights
