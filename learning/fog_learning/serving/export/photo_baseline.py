"""Writes what follows the base in the model `baseline` for photos. `sums/baseline/photos/outputs.py` is its twin."""

from __future__ import annotations

import numpy as np
from onnx import TensorProto, helper

from fog_common.wire.data.anomalies import ANOMALY_OUTPUT, SCORE_OUTPUT, THRESHOLD_KEY
from fog_common.wire.data.baselines import MACHINE_INPUT, MACHINE_OUTPUT
from fog_common.wire.data.inputs import Inputs
from fog_learning.job.pretrained import PATCHES_OUTPUT
from fog_learning.models.baseline import THRESHOLD_SCORE
from fog_learning.models.layers import Shape
from fog_learning.models.photo_baseline import SCORED_PATCHES, PhotoBaselines
from fog_learning.serving.export.centres import write_distance_score, write_worst_region
from fog_learning.serving.export.graph import BlockModel, ExpressionWriter
from fog_learning.sums.baseline.photos.outputs import SceneScorer


def build_photo_baseline_model(model: PhotoBaselines, grid: Shape, inputs: Inputs) -> BlockModel:
    """The input `machine` has a default, so the file also runs on photos alone."""
    scenes = model.all_scenes
    scorer = SceneScorer(scenes)
    _, places, width = scorer.means.shape
    writer = ExpressionWriter()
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
    add("Not", add("LessOrEqual", SCORE_OUTPUT, THRESHOLD_SCORE), name=ANOMALY_OUTPUT)
    writer.output(SCORE_OUTPUT, TensorProto.DOUBLE)
    writer.output(ANOMALY_OUTPUT, TensorProto.BOOL)
    write_worst_region(writer, patch_scores, grid)
    writer.output(MACHINE_OUTPUT, TensorProto.INT64)
    writer.describe({"image": inputs.image, "baselines": model.for_signature(), THRESHOLD_KEY: THRESHOLD_SCORE})
    return BlockModel(writer.proto, {}, 2 * places * width * (width + len(scenes)))
