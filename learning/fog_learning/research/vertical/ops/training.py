"""Ops of one model over several sources that see the same examples (rows: `op_table.py`).

The first blocks stand once per source (`branch_spec`), their features are joined, and the other blocks stand once, in one or several segments.
A step is one step of this network as a whole on the batch of the step: each node does its part of the forward and of the backward pass, and
one optimiser step on its own parameters. Only a codec in `wire` rounds.

B rows of a batch, Z values of a row at a cut.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from functools import partial
from math import sqrt
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from fog_common.errors import OpError
from fog_learning.core.backend import OpResult
from fog_learning.core.costs.cut_codecs import CutCodec
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import Weights
from fog_learning.data.random_streams import stream
from fog_learning.models.build import build_module
from fog_learning.models.joint import Junction, build_branch_module, build_shared_module, with_block_outline
from fog_learning.models.layers import Shape
from fog_learning.models.sources import JointSpec, check_no_side_heads
from fog_learning.models.spec import Block, ModelSpec
from fog_learning.research.segments import (
    ForwardGraph,
    WeightGradients,
    apply_optimiser_step,
    backward,
    forward,
    forward_in_eval_mode,
    leaf_parameters,
    load_untrained_tensors,
    pack_activations,
    require_finite_loss,
    suffix_numbers,
    trained_parameters,
    unpack_activations,
)
from fog_learning.research.vertical.settings import JointSettings, cut_points
from fog_learning.training.backends.row_sources import to_wire_targets
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.batch_size import evaluation_batch_size
from fog_learning.training.optimizers import prepare_optimizer_state
from fog_learning.validation.job_reader import resolve_method

COLUMNS_PREFIX: Final = "junction.columns."
"""Prefix of the junction layer's columns of a slot."""
TARGET_SCALE: Final = "target_scale"
"""Beside the scaled targets of a regression that is evaluated on the sources: their shift and divisor, stacked."""


@dataclass(slots=True)
class VerticalModel:
    """The job's model over the sources of its roster."""

    wire: CutCodec
    bounds: tuple[int, ...]
    """First block of each segment behind the branches, and the number of blocks."""
    init: str
    """First weights of the junction layer: average, random or first; '': the features are only concatenated."""
    spec: JointSpec
    branches: dict[tuple[Shape, tuple[Block, ...], bool], nn.Module] = field(default_factory=dict)
    """By (shape of the examples, blocks, whether it is cut for training), so that slots with the same blocks have one module."""
    segments: dict[tuple[int, bool], nn.Module] = field(default_factory=dict)
    """By (number, whether it is cut for training)."""


_vertical_models: WeakKeyDictionary[TensorBackend, VerticalModel] = WeakKeyDictionary()


def vertical_model_of(backend: TensorBackend) -> VerticalModel:
    """ConfigError if the model cannot be divided there."""
    if backend not in _vertical_models:
        _vertical_models[backend] = _build_vertical_model(backend)
    return _vertical_models[backend]


def _build_vertical_model(backend: TensorBackend) -> VerticalModel:
    plan = resolve_method(backend.job)[1]
    assert isinstance(plan, JointSettings)
    spec = backend.models.spec
    check_no_side_heads(spec)
    spec = _outline_custom_module(spec) if spec.factory else spec
    bounds = (*cut_points(plan, spec.block_names), len(spec.block_names))
    branches = tuple(backend.models.branch_spec(slot, bounds[0]) for slot in range(backend.roster_size))
    joint = JointSpec(branches, spec, bounds[0], junction=bool(plan.junction_init)).with_branch_outlines(
        _outline_custom_module
    )
    joint.check(plan.junction_init)
    return VerticalModel(plan.wire, bounds, plan.junction_init, joint)


def _outline_custom_module(spec: ModelSpec) -> ModelSpec:
    return with_block_outline(spec, build_module(spec))


def result_shapes(backend: TensorBackend) -> dict[str, Shape]:
    """Names and shapes of the tensors that `joint_whole` gives."""
    joint = _build_vertical_model(backend)  # not kept: the preflight may have fewer columns or slots than the job
    if not joint.spec.full_model.factory:
        return joint.spec.parameter_shapes()
    return {name: tuple(tensor.shape) for name, tensor in _custom_tensors(backend, joint).items()}


def _custom_tensors(backend: TensorBackend, joint: VerticalModel) -> dict[str, Tensor]:
    """All tensors of the model, buffers included, by their names in the result. Only those that are not trained have their true values."""
    parts = [
        (f"branches.{slot}.", _cached_branch(backend, joint, slot, False)) for slot in range(len(joint.spec.branches))
    ]
    parts += [
        ("", _cached_segment(backend, joint, segment_number, False)) for segment_number in range(len(joint.bounds) - 1)
    ]
    return {prefix + name: tensor for prefix, module in parts for name, tensor in module.state_dict().items()}


def branch_of(backend: TensorBackend, slot: int, training: bool = True) -> nn.Module:
    """The blocks of a source. training False: for `forward_in_eval_mode`."""
    return _cached_branch(backend, vertical_model_of(backend), slot, training)


def segment_of(backend: TensorBackend, segment_number: int, training: bool = True) -> nn.Module:
    """A segment behind the branches, from 0. The first one takes the features of all sources, and joins them. training: as of `branch_of`."""
    return _cached_segment(backend, vertical_model_of(backend), segment_number, training)


def _cached_branch(backend: TensorBackend, joint: VerticalModel, slot: int, training: bool) -> nn.Module:
    spec = joint.spec.branches[slot]
    key = (spec.input_shape, spec.blocks, training or not spec.factory)
    if key not in joint.branches:
        joint.branches[key] = (
            build_branch_module(spec, backend.job.seed, backend.dtype, training).to(backend.device).train()
        )
        load_untrained_tensors(backend, joint.branches[key])
    return joint.branches[key]


def _cached_segment(backend: TensorBackend, joint: VerticalModel, segment_number: int, training: bool) -> nn.Module:
    key = (segment_number, training or not joint.spec.full_model.factory)
    if key not in joint.segments:
        first, last = joint.bounds[segment_number : segment_number + 2]
        if segment_number:
            module = build_module(joint.spec.full_model, first, last, backend.job.seed, backend.dtype, training)
        else:
            module = build_shared_module(joint.spec, last - first, backend.job.seed, backend.dtype, training)
            if joint.init:
                _init_junction_columns(module.get_submodule("junction"), joint.init, backend.job.seed)
        joint.segments[key] = module.to(backend.device).train()
        load_untrained_tensors(backend, module)
    return joint.segments[key]


def _init_junction_columns(junction: nn.Module, init: str, seed: int) -> None:
    """average: the mean of the features, first: those of the first source, random: as any fully connected layer."""
    assert isinstance(junction, Junction)
    size, widths = len(junction.bias), {slot: columns.shape[1] for slot, columns in junction.columns.items()}
    bound, rng = 1 / sqrt(sum(widths.values())), stream("weights", seed, "junction")
    with torch.no_grad():
        for position, (slot, width) in enumerate(widths.items()):
            if init == "random":
                junction.columns[slot].copy_(torch.from_numpy(rng.uniform(-bound, bound, (size, width))))
            elif init == "average" or not position:
                junction.columns[slot].fill_diagonal_(1 / len(widths) if init == "average" else 1.0)
        if init == "random":
            junction.bias.copy_(torch.from_numpy(rng.uniform(-bound, bound, size)))


# -- the sources -----------------------------------------------------------------------------


def branch_init(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """weights: the first ones of the branch. rows: ids (R,) of the slot's examples, ascending, and with labels = 1 their labels (R,)."""
    slot = backend.slot_of(task, params)
    rows = _labelled_examples(backend, slot) if params.get("labels", 1) else Weights({"ids": backend.rows.ids(slot)})
    return {"weights": _initial_parameters(backend, branch_of(backend, slot)), "rows": rows}, {}


def _labelled_examples(backend: TensorBackend, slot: int) -> Weights:
    ids = backend.rows.ids(slot)
    index, _ = backend.rows.find_by_ids(slot, ids.numpy())
    rows = backend.rows.train(slot)
    y = rows.scaled_batch(torch.from_numpy(index))[1]
    scale = (
        {TARGET_SCALE: torch.stack(rows.target_scale)}
        if rows.target_scale is not None and backend.job.evaluation.where == "federated"
        else {}
    )
    return Weights({"ids": ids, "labels": to_wire_targets(y, backend.models.spec.classes), **scale})


def try_branch(backend: TensorBackend, slot: int) -> None:
    """Forward and backward of the branch, with a gradient of zeros."""
    joint = vertical_model_of(backend)
    weights = _initial_parameters(backend, branch_of(backend, slot))
    outputs = branch_forward(backend, "", {"weights": weights}, {"slot": slot, "step": 1})[0]
    backend.encode(outputs["features"])
    gradient = Weights(pack_activations("z", torch.zeros_like(outputs["graph"].output), joint.wire))
    segment_step(backend, "", {"weights": weights, "graph": outputs["graph"], "gradient": gradient}, {})


def branch_forward(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """features: z (B, Z) of the batch of `step` (from 1) in the slot's view; a row that it lacks is 0. ids: (R,) of the job's examples, if
    this slot has others."""
    joint, slot, step = vertical_model_of(backend), backend.slot_of(task, params), int(params["step"])
    ids = inputs.get("ids")
    x, _, is_present = backend.batches.aligned_batch(slot, step - 1, ids and ids["ids"])
    backend.models.seed_module_rng("branch", slot, step)
    parameters = leaf_parameters(backend, branch_of(backend, slot), inputs["weights"])
    z = forward(backend, branch_of(backend, slot), parameters, x).output
    if not bool(is_present.all()):
        z = z * is_present.reshape(-1, *(1,) * (z.dim() - 1))
    return {"features": Weights(pack_activations("z", z, joint.wire)), "graph": ForwardGraph(z, parameters)}, {}


def branch_held(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """features: z (H, Z) of the examples `ids` (H,), by which the model is evaluated; 0 for an example that the slot lacks."""
    slot, joint, ids = backend.slot_of(task, params), vertical_model_of(backend), inputs["ids"]["ids"]
    index, is_present = backend.rows.find_by_ids(slot, ids.numpy())
    rows = backend.rows.train(slot)
    z = torch.zeros(len(ids), *joint.spec.feature_shapes[slot], dtype=backend.dtype, device=backend.device)
    positions, batch_size = torch.from_numpy(is_present).nonzero().flatten(), evaluation_batch_size(backend)
    with torch.no_grad():
        for batch in (slice(start, start + batch_size) for start in range(0, len(index), batch_size)):
            x, _ = rows.take(torch.from_numpy(index[batch]))
            z[positions[batch]] = forward_in_eval_mode(branch_of(backend, slot, training=False), inputs["weights"], x)
    return {"features": Weights(pack_activations("z", z, joint.wire))}, {}


# -- the segments behind them -----------------------------------------------------------------


def segment_init(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """weights: the first ones of segment `segment`."""
    return {"weights": _initial_parameters(backend, segment_of(backend, int(params["segment"])))}, {}


def align(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """ids: (R,), ascending, of all examples whose label is known; rows: the same with their labels (R,). own = 1: the labels are those of this
    node's data, otherwise those that the sources sent. Gives same{slot} = 1 for a slot that has these examples and no others. OpError if two
    sources label an example differently, or one shares no example with the others. holdout: this fraction of them is left out, and goes as `held_out_indices`
    and `held_ids`."""
    slots = suffix_numbers(inputs, "rows")
    rows_by_slot = {slot: inputs[f"rows{slot}"] for slot in slots}
    labelled_rows = (
        [_labelled_examples(backend, 0)]
        if params.get("own")
        else [rows for rows in rows_by_slot.values() if "labels" in rows]
    )
    ids, labels = (torch.cat([rows[name] for rows in labelled_rows]) for name in ("ids", "labels"))
    all_ids, inverse = torch.unique(ids, return_inverse=True)
    unique_labels = torch.empty(len(all_ids), *labels.shape[1:], dtype=labels.dtype)
    unique_labels[inverse] = labels
    conflicts = (unique_labels[inverse] != labels).reshape(len(labels), -1).any(1)
    if bool(conflicts.any()):
        first_conflict_id = int(ids[int(conflicts.nonzero()[0])])
        raise OpError(
            f"{int(conflicts.sum())} examples have other labels on one source than on another; the first has id {first_conflict_id}"
        )
    presence_by_slot = {slot: torch.isin(all_ids, rows["ids"]) for slot, rows in rows_by_slot.items()}
    source_counts = torch.stack(list(presence_by_slot.values())).sum(0) + int(bool(params.get("own")))
    for slot, is_present in presence_by_slot.items():
        if not bool(is_present.any()) or (len(slots) > 1 and int(source_counts[is_present].max()) < 2):
            raise OpError(
                f"the source of slot {slot} has no example in common with any other; are the ids those of the same events?"
            )
    holdout_fraction = float(params.get("holdout", 0.0))
    if not holdout_fraction:
        has_same_examples = {
            f"same{slot}": float(bool(is_present.all()) and len(rows_by_slot[slot]["ids"]) == len(all_ids))
            for slot, is_present in presence_by_slot.items()
        }
        return _example_outputs("rows", "ids", all_ids, unique_labels), has_same_examples
    shuffled = torch.from_numpy(stream("holdout", backend.job.seed).permutation(len(all_ids)))
    held_out_count = min(len(all_ids) - 1, max(1, round(holdout_fraction * len(all_ids))))
    held_out_indices, train_indices = shuffled[:held_out_count].sort().values, shuffled[held_out_count:].sort().values
    outputs = {
        **_example_outputs("held", "held_ids", all_ids[held_out_indices], unique_labels[held_out_indices]),
        **_example_outputs("rows", "ids", all_ids[train_indices], unique_labels[train_indices]),
    }
    if TARGET_SCALE in labelled_rows[0]:
        outputs["held"][TARGET_SCALE] = labelled_rows[0][TARGET_SCALE]
    return outputs, {}


def _example_outputs(labelled_name: str, ids_name: str, ids: Tensor, labels: Tensor) -> dict[str, Any]:
    """Examples with their labels for the junction, and their ids alone for the sources."""
    return {labelled_name: Weights({"ids": ids, "labels": labels}), ids_name: Weights({"ids": ids})}


def segment_forward(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """features: (B, Z) of the next segment, with the labels that came or, in the first segment, those of `rows`. Gives examples = B."""
    graph = _forward_segment(backend, inputs, params)
    y = _batch_labels(backend, inputs, int(params["step"]))
    features = Weights({**pack_activations("z", graph.output, vertical_model_of(backend).wire), "labels": y})
    return {"features": features, "graph": graph}, {"examples": float(len(y))}


def segment_loss(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """A step of the last segment: weights and opt, in place, and gradient{slot}: dl/dz (B, Z) of what came in. Gives l, the mean over the
    examples = B. With defer = 1 it gives grads in the place of weights and opt, and segment_update ends the step."""
    graph = _forward_segment(backend, inputs, params)
    y = _batch_labels(backend, inputs, int(params["step"])).to(
        backend.device, backend.dtype if backend.job.regression else torch.int64
    )
    loss = backend.loss.mean(graph.output, y)
    return _backward_and_update(backend, graph, loss, None, inputs, params), {
        "loss": require_finite_loss(float(loss.detach()), backend),
        "examples": float(len(y)),
    }


def segment_step(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """The backward pass of `graph` from `gradient` = dl/dz of what it gave, and one optimiser step: as segment_loss. Of a branch, too."""
    graph: ForwardGraph = inputs["graph"]
    gradient = unpack_activations("z", inputs["gradient"], backend, vertical_model_of(backend).wire)
    if gradient.shape != graph.output.shape:
        raise OpError(
            f"the gradient of the cut has shape {tuple(gradient.shape)}, the features had {tuple(graph.output.shape)}"
        )
    return _backward_and_update(backend, graph, graph.output, gradient, inputs, params), {}


def segment_update(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """The rest of the backward pass that gave `grads`, and one optimiser step: weights and opt, in place."""
    weights, opt = apply_optimiser_step(backend, inputs["weights"], inputs["grads"].compute(), inputs.get("opt"))
    return {"weights": weights, "opt": opt}, {}


def resize_junction(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """The junction layer for other sources, in place: with add{slot} = 1 the columns of a source that begins anew are 0, and so is their optimiser
    state; with drop{slot} = 1 those of a source that is gone are removed. Neither changes an output of the other sources."""
    weights, opt = inputs["weights"].own(), prepare_optimizer_state(inputs.get("opt"))
    for slot in (*suffix_numbers(params, "add"), *suffix_numbers(params, "drop")):
        name = f"{COLUMNS_PREFIX}{slot}"
        for key in [key for key in opt if key.endswith(f"/{name}")]:
            del opt[key]  # as before the first step
        weights.pop(name, None)
    if vertical_model_of(backend).init:
        segment_parameters = dict(segment_of(backend, 0).named_parameters())
        weights.update(
            {
                name: torch.zeros_like(segment_parameters[name], device="cpu")
                for slot in suffix_numbers(params, "add")
                if (name := f"{COLUMNS_PREFIX}{slot}") in segment_parameters
            }
        )
    return {"weights": weights, "opt": opt}, {}


def _forward_segment(backend: TensorBackend, inputs: dict[str, Any], params: Arguments) -> ForwardGraph:
    segment_number = int(params["segment"])
    module, slots = segment_of(backend, segment_number), suffix_numbers(inputs, "features")
    z = {
        slot: unpack_activations(
            "z", inputs[f"features{slot}"], backend, vertical_model_of(backend).wire
        ).requires_grad_()
        for slot in slots
    }
    if len({len(part) for part in z.values()}) > 1:
        raise OpError(f"the sources sent batches of {sorted({len(part) for part in z.values()})} rows for one step")
    dropped = [
        name
        for name, _ in module.named_parameters()
        if name.startswith(COLUMNS_PREFIX) and name not in inputs["weights"]
    ]
    parameters = leaf_parameters(backend, module, inputs["weights"], skipped_names=dropped)
    backend.models.seed_module_rng("segment", segment_number, int(params["step"]))
    graph = forward(backend, module, parameters, z if segment_number == 0 else z[0])
    graph.inputs_by_slot = z
    return graph


def _backward_and_update(
    backend: TensorBackend,
    graph: ForwardGraph,
    output: Tensor,
    gradient: Tensor | None,
    inputs: dict[str, Any],
    params: Arguments,
) -> dict[str, Any]:
    """Columns of absent sources have a gradient of 0, as if their features had been 0."""
    defer, wire = bool(params.get("defer")), vertical_model_of(backend).wire
    gradients, grads = (
        backward(graph, output, gradient, defer_weight_gradients=defer)
        if output.requires_grad
        else ({}, WeightGradients())
    )  # a frozen branch
    cut_gradients = {
        f"gradient{slot}": Weights(pack_activations("z", input_gradient, wire))
        for slot, input_gradient in gradients.items()
    }
    return {
        **cut_gradients,
        **({"grads": grads} if defer else segment_update(backend, "", {**inputs, "grads": grads}, {})[0]),
    }


def _batch_labels(backend: TensorBackend, inputs: dict[str, Any], step: int) -> Tensor:
    """Labels (B,) of the step's batch: those that came with the features, or those of `rows`."""
    rows = inputs.get("rows")
    if rows is None:
        labels: Tensor = inputs["features0"]["labels"]
        return labels
    return rows["labels"][torch.from_numpy(backend.batches.aligned_positions(step - 1, len(rows["ids"])))]


# -- the whole model ---------------------------------------------------------------------------


def joint_whole(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """weights: the whole model, from branch{slot} and segment{number}. What is missing is 0: the branch of a source that has never taken part, the
    columns of one that was forgotten."""
    available_tensors = {
        f"branches.{slot}.{name}": tensor
        for slot in suffix_numbers(inputs, "branch")
        for name, tensor in inputs[f"branch{slot}"].items()
    }
    for segment_number in suffix_numbers(inputs, "segment"):
        available_tensors |= inputs[f"segment{segment_number}"]
    zeros = partial(torch.zeros, dtype=backend.dtype)
    joint = vertical_model_of(backend)
    if joint.spec.full_model.factory:  # what is not trained never travels
        tensors, untrained = _custom_tensors(backend, joint), backend.models.untrained
        available_tensors |= {
            name: tensor.cpu() for name, tensor in tensors.items() if re.sub(r"^branches\.\d+\.", "", name) in untrained
        }
        shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
    else:
        shapes = joint.spec.parameter_shapes()
    return {
        "weights": Weights(
            {
                name: available_tensors[name].clone() if name in available_tensors else zeros(shape)
                for name, shape in shapes.items()
            }
        )
    }, {}


def _initial_parameters(backend: TensorBackend, module: nn.Module) -> Weights:
    """First values of a module's trained parameters: those of the job's model, where it has them in this shape."""
    initial_weights, module_parameters = backend.models.initial_weights(), trained_parameters(backend, module)
    matching_names = {
        name
        for name, tensor in module_parameters.items()
        if name in initial_weights and initial_weights[name].shape == tensor.shape
    }
    return Weights(
        {
            name: (initial_weights[name] if name in matching_names else tensor).detach().to("cpu", copy=True)
            for name, tensor in module_parameters.items()
        }
    )
