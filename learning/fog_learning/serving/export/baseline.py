"""Writes the model `baseline` as ONNX. `sums/baseline/outputs.py` computes its scores with numpy.

The inputs `machine` and `history` have defaults, so the file also runs on windows alone. Each row is compared with the
states of its machine in both windows at once: these are its candidates, and those of the long window come last.
"""

from __future__ import annotations

from typing import Final
from zlib import crc32

import numpy as np
from onnx import TensorProto, helper

from fog_common.wire.data.anomalies import ANOMALY_OUTPUT, SCORE_OUTPUT
from fog_common.wire.data.baselines import (
    CAUSE_COLUMNS_OUTPUT,
    CAUSE_VALUES_OUTPUT,
    HISTORY_INPUT,
    IS_LONG_OUTPUT,
    MACHINE_INPUT,
    MACHINE_OUTPUT,
    UNWATCHED,
    VIEWS_OUTPUT,
)
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.arrays import Array
from fog_learning.models.baseline import THRESHOLD_SCORE, FleetBaselines, Gaussian
from fog_learning.serving.export.graph import INPUT, BlockModel, GraphWriter, batched_value_info
from fog_learning.serving.inference.baseline_answers import baseline_outputs
from fog_learning.sums.baseline.outputs import MAX_OFFSET, arrays_of, regression_of, scores_of

_TYPES: Final = {"FP64": TensorProto.DOUBLE, "INT64": TensorProto.INT64, "BOOL": TensorProto.BOOL}
SAME_STATE_SCORE: Final = 10.0
"""A taught state that is nearer to a learned one gets its id. Split between the two, the recent days would be blunt."""


def build_baseline_model(model: FleetBaselines, inputs: Inputs) -> BlockModel:
    quantities = len(inputs.features)
    width = 2 * quantities
    states, candidates_by_machine, gaussians = _tables(model, width)
    means, whitenings = map(np.array, zip(*map(arrays_of, gaussians), strict=True))
    count = candidates_by_machine.shape[1]
    writer = GraphWriter()
    add = writer.add
    writer.graph.input.extend(
        [
            batched_value_info(INPUT, TensorProto.DOUBLE, inputs.shape),
            helper.make_tensor_value_info(writer.constant(MACHINE_INPUT, [0], np.int64), TensorProto.INT64, [None]),
            helper.make_tensor_value_info(
                writer.constant(HISTORY_INPUT, np.full((1, width), np.nan), np.float64),
                TensorProto.DOUBLE,
                [None, width],
            ),
        ]
    )
    levels = add("ReduceMean", INPUT, [2])
    variances = add("Div", add("ReduceSumSquare", add("Sub", INPUT, levels), [2]), float(inputs.shape[1]))
    short = add("Reshape", add("Concat", levels, add("Pow", variances, 0.25), axis=1), [0, 1, width])
    long = add("Expand", add("Unsqueeze", HISTORY_INPUT, [1]), add("Shape", short))
    features = add("Concat", *[short] * states, *[long] * (count - states), axis=1)

    machines = add("Expand", MACHINE_INPUT, add("Shape", INPUT, end=1), name=MACHINE_OUTPUT)
    candidates = add("Gather", candidates_by_machine, machines)
    usual = add("Gather", means, candidates)
    offsets = add("Sub", features, usual)
    offsets = add("Clip", add("Where", add("Equal", offsets, offsets), offsets, 0.0), -MAX_OFFSET, MAX_OFFSET)
    whitened = add("Squeeze", add("MatMul", add("Unsqueeze", offsets, [2]), add("Gather", whitenings, candidates)), [2])
    parts = add("Mul", whitened, whitened)
    scores = add("ReduceSum", parts, [2], keepdims=0)

    state_scores = add("Slice", scores, [0], [states], [1])
    long_scores = add("Slice", scores, [states], [count], [1])
    short_score, long_score = (add("ReduceMin", each, [1], keepdims=0) for each in (state_scores, long_scores))
    score = add("Max", short_score, long_score, name=SCORE_OUTPUT)
    add("Not", add("LessOrEqual", score, THRESHOLD_SCORE), name=ANOMALY_OUTPUT)

    # The short window explains an anomaly wherever it can, because its values are those that a person sees.
    is_short_normal = add("LessOrEqual", short_score, THRESHOLD_SCORE)
    is_long = add("And", add("Greater", long_score, short_score), is_short_normal, name=IS_LONG_OUTPUT)
    # A fault scores lowest in the broadest state, which need not be the one that it resembles.
    units = add("Gather", _plain_units(means, whitenings, candidates_by_machine[:, :states]), machines)
    plain_distances = add(
        "ReduceSumSquare", add("Mul", add("Slice", offsets, [0], [states], [1]), units), [2], keepdims=0
    )
    resembled = add("ArgMin", plain_distances, axis=1, keepdims=0)
    chosen = add("Where", is_long, states, resembled)
    if model.conditions:
        regressions = add("Gather", np.array([regression_of(each, model.conditions) for each in gaussians]), candidates)
        usual = add("Add", usual, add("Squeeze", add("MatMul", add("Unsqueeze", offsets, [2]), regressions), [2]))
    shares = add("Div", parts, add("Unsqueeze", add("Max", scores, 1e-300), [2]))
    explanation = add(
        "GatherND", add("Concat", shares, features, usual, axis=2), add("Unsqueeze", chosen, [1]), batch_dims=1
    )
    by_quantity = add("Transpose", add("Reshape", explanation, [0, 6, quantities]), perm=[0, 2, 1])
    outputs = baseline_outputs(quantities)
    add("TopK", add("ReduceSum", add("Slice", by_quantity, [0], [2], [2]), [2], keepdims=0), [outputs[3].shape[1]])
    writer.graph.node[-1].output.append(CAUSE_COLUMNS_OUTPUT)
    add("GatherND", by_quantity, add("Unsqueeze", CAUSE_COLUMNS_OUTPUT, [2]), batch_dims=1, name=CAUSE_VALUES_OUTPUT)

    viewed = add(
        "GatherElements", candidates, add("Pad", add("Unsqueeze", resembled, [1]), [0, 0, 0, 1], states), axis=1
    )
    view_scores = add("Concat", *(add("Reshape", each, [-1, 1, 1]) for each in (short_score, long_score)), axis=1)
    unwatched = add(
        "Gather", np.tile(np.where(whitenings.reshape(-1, 2, quantities, width).any((1, 3)), 0.0, np.nan), 2), viewed
    )
    view_features = add("Add", add("Concat", short, long, axis=1), unwatched)
    is_known = add("Equal", view_features, view_features)
    view_features = add("Where", is_known, add("Clip", view_features, -MAX_OFFSET, MAX_OFFSET), UNWATCHED)
    ids = add("Gather", _state_ids(model, gaussians)[:, None], viewed)
    add("Concat", ids, view_scores, view_features, axis=2, name=VIEWS_OUTPUT)

    for spec in outputs:
        writer.output(spec.name, _TYPES[spec.datatype], spec.shape[1:])
    writer.describe(
        {
            "features": inputs.features,
            "windows": inputs.windows,
            "baselines": model.for_signature(),
            "conventions": inputs.conventions != TableConventions() and inputs.conventions,
            "needs_names": inputs.needs_names,
        }
    )
    return BlockModel(writer.proto, {}, 2 * count * width**2)


def _plain_units(means: Array, whitenings: Array, states: Array) -> Array:
    """Return for each machine the inverse of how far each feature ranges over all its states."""
    reaches = 1 / np.linalg.norm(whitenings, axis=2).clip(1 / MAX_OFFSET)
    return np.asarray(1 / (np.ptp(means[states], axis=1, keepdims=True) + reaches[states].min(1, keepdims=True)))


def _state_ids(model: FleetBaselines, gaussians: list[Gaussian]) -> Array:
    """A state keeps its id from one version to the next. The second and third of a cycle are its rest and its changes."""
    baselines = (model.fleet, *map(model.baseline_of, model.machines))
    resting = {state for each in baselines if len(each.states) > 2 for state in each.states[1:3]}
    ids = {each: (1.0 + crc32(each.mean)) * (-1 if each in resting else 1) for each in gaussians}
    for machine, baseline in zip(model.machines, baselines[1:], strict=True):
        for taught in machine.taught:
            known = [*filter(None, [baseline.long])] if taught.is_long else baseline.states[:2]
            scores = [float(scores_of([state], arrays_of(taught.gaussian)[0])) for state in known]
            if taught.gaussian in ids and min(scores, default=SAME_STATE_SCORE) < SAME_STATE_SCORE:
                ids[taught.gaussian] = ids[known[int(np.argmin(scores))]]
    return np.array([*ids.values()])


def _tables(model: FleetBaselines, width: int) -> tuple[int, Array, list[Gaussian]]:
    """Return how many candidates are short, each machine's numbers of them, and the states by number."""
    never_alarms = Gaussian(bytes(8 * width), bytes(8 * width**2), 0, 0)
    machines = [(short, long or [never_alarms]) for short, long in map(model.states_of, range(len(model.machines) + 1))]
    shorts, longs = (max(map(len, each)) for each in zip(*machines, strict=True))
    numbers: dict[Gaussian, int] = {}
    candidates = [
        [numbers.setdefault(each, len(numbers)) for each in (short * shorts)[:shorts] + (long * longs)[:longs]]
        for short, long in machines
    ]
    return shorts, np.array(candidates), [*numbers]
