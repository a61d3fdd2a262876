"""The ops of vertical federated learning, in which several sources see the same examples.

Each node does its part of the forward and backward pass and takes one optimiser step on its parameters, which together
is one step of the full network. Only a codec in the job's setting `method.wire` loses precision.

Among those names, `rows` holds the ids and labels of examples, `held` means held out, and `opt` is the optimiser state.
In shapes, B is the batch size, R the number of examples, and Z the shape of an example's activations z at a cut. A spec
with a `factory` describes a user's custom torch module instead of a built-in model.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from math import sqrt
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from msgspec import UNSET
from torch import Tensor, nn

from fog_common.errors import OpError
from fog_learning.core.backend import OpResult
from fog_learning.core.costs.cut_codecs import CutCodec
from fog_learning.core.costs.segments import replica_copies
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import Weights
from fog_learning.data.random_streams import stream
from fog_learning.methods.vertical.settings import JointSettings, cut_points
from fog_learning.models.joint import (
    Junction,
    build_branch_module,
    build_later_segment,
    build_shared_module,
    with_block_outline,
)
from fog_learning.models.layers import Shape
from fog_learning.models.sources import JointSpec, check_no_side_heads
from fog_learning.models.spec import Block
from fog_learning.training.backends.row_sources import to_wire_targets
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.optimizers import prepare_optimizer_state
from fog_learning.training.segments import (
    ForwardGraph,
    WeightGradients,
    apply_optimiser_step,
    backward,
    forward,
    forward_in_eval_mode,
    leaf_parameters,
    new_statistics,
    numbers_after_prefix,
    pack_activations,
    require_finite_loss,
    segment_batch_size,
    trained_parameters,
    unpack_activations,
)
from fog_learning.validation.job_reader import resolve_method

COLUMNS_PREFIX: Final = "junction.columns."
"""Followed by a slot, this names the parameter that holds that source's columns of the junction layer."""
TARGET_SCALE: Final = "target_scale"
"""The key of the stacked shift and divisor of a regression's targets, if it is evaluated on the sources."""


@dataclass(slots=True)
class VerticalModel:
    """The job's model over all its sources, cut into branches and segments."""

    wire: CutCodec
    """Encodes the activations and gradients that are sent across a cut."""
    bounds: tuple[int, ...]
    """First block of each segment behind the branches, and the number of blocks."""
    init: str
    """How the junction layer is initialised: average, random or first. If empty, features are only concatenated."""
    spec: JointSpec
    """Describes the joint model, which consists of all branches and the shared blocks."""
    branches: dict[tuple[Shape, tuple[Block, ...]], nn.Module] = field(default_factory=dict)
    """Cached modules by (input shape, blocks), so that slots with equal blocks share one."""
    segments: dict[int, nn.Module] = field(default_factory=dict)
    """Cached modules by segment number."""


_vertical_models: WeakKeyDictionary[TensorBackend, VerticalModel] = WeakKeyDictionary()


def vertical_model_of(backend: TensorBackend) -> VerticalModel:
    """Return the backend's cached model. Raise ConfigError if it cannot be cut where the job says."""
    if backend not in _vertical_models:
        _vertical_models[backend] = _build_vertical_model(backend)
    return _vertical_models[backend]


def _build_vertical_model(backend: TensorBackend) -> VerticalModel:
    settings = resolve_method(backend.job)[1]
    assert isinstance(settings, JointSettings)
    spec = backend.models.spec
    check_no_side_heads(spec)  # side heads are early exits
    add_outline = partial(with_block_outline, blocks=backend.models.block_names)
    spec = add_outline(spec) if spec.factory else spec
    bounds = (*cut_points(settings, spec.block_names), len(spec.block_names))
    # `roster_size` is the number of slots in the job.
    branches = tuple(backend.models.branch_spec(slot, bounds[0]) for slot in range(backend.roster_size))
    joint_spec = JointSpec(branches, spec, bounds[0], junction=bool(settings.junction_init)).with_branch_outlines(
        add_outline
    )
    joint_spec.check(settings.junction_init)
    return VerticalModel(settings.wire, bounds, settings.junction_init, joint_spec)


def result_shapes(backend: TensorBackend) -> dict[str, Shape]:
    """Return the names and shapes of the tensors that `joint_whole` gives."""
    # Not cached, because this runs in a check before the job starts, which may see fewer columns or slots than the job.
    model = _build_vertical_model(backend)
    if not model.spec.full_model.factory:
        return model.spec.parameter_shapes()
    parts = _parts(backend, model)
    return {prefix + name: tuple(tensor.shape) for prefix, part in parts for name, tensor in part.state_dict().items()}


def _parts(backend: TensorBackend, joint: VerticalModel) -> list[tuple[str, nn.Module]]:
    """Return all branches and segments, each with the prefix of its tensors' names in the result."""
    parts = [(f"branches.{slot}.", _cached_branch(backend, joint, slot)) for slot in range(len(joint.spec.branches))]
    parts += [("", _cached_segment(backend, joint, segment_number)) for segment_number in range(len(joint.bounds) - 1)]
    return parts


def branch_of(backend: TensorBackend, slot: int) -> nn.Module:
    """Return the blocks of a source."""
    return _cached_branch(backend, vertical_model_of(backend), slot)


def segment_of(backend: TensorBackend, segment_number: int) -> nn.Module:
    """Return a shared segment, counted from 0. Segment 0 takes the features of all sources and joins them."""
    return _cached_segment(backend, vertical_model_of(backend), segment_number)


def _cached_branch(backend: TensorBackend, joint: VerticalModel, slot: int) -> nn.Module:
    spec = joint.spec.branches[slot]
    key = (spec.input_shape, spec.blocks)
    if key not in joint.branches:
        joint.branches[key] = _initialised(
            backend, build_branch_module(joint.spec, slot, backend.job.seed, backend.dtype)
        )
    return joint.branches[key]


def _cached_segment(backend: TensorBackend, joint: VerticalModel, segment_number: int) -> nn.Module:
    if segment_number not in joint.segments:
        first, last = joint.bounds[segment_number : segment_number + 2]
        if segment_number:
            module = build_later_segment(joint.spec, first, last, backend.job.seed, backend.dtype)
        else:
            module = build_shared_module(joint.spec, last - first, backend.job.seed, backend.dtype)
            if joint.init:
                _init_junction_columns(module.get_submodule("junction"), joint.init, backend.job.seed)
        joint.segments[segment_number] = _initialised(backend, module)
    return joint.segments[segment_number]


def _initialised(backend: TensorBackend, module: nn.Module) -> nn.Module:
    """Give the module the initial values of the job's model wherever name and shape match, and move it to the device."""
    state = module.state_dict()
    for name, tensor in backend.models.initial_tensors(state.keys()).items():
        if tensor.shape == state[name].shape:
            state[name].copy_(tensor)
    return module.to(backend.device).train()


def _init_junction_columns(junction: nn.Module, init: str, seed: int) -> None:
    """Initialise the junction layer to average the features, to pass on the first source's, or at random."""
    assert isinstance(junction, Junction)
    size = len(junction.bias)
    widths = {slot: columns.shape[1] for slot, columns in junction.columns.items()}
    bound = 1 / sqrt(sum(widths.values()))
    rng = stream("weights", seed, "junction")  # a generator that is seeded by these three values
    with torch.no_grad():
        for position, (slot, width) in enumerate(widths.items()):
            if init == "random":
                junction.columns[slot].copy_(torch.from_numpy(rng.uniform(-bound, bound, (size, width))))
            elif init == "average":
                junction.columns[slot].fill_diagonal_(1 / len(widths))
            elif position == 0:
                junction.columns[slot].fill_diagonal_(1.0)
        if init == "random":
            junction.bias.copy_(torch.from_numpy(rng.uniform(-bound, bound, size)))


# -- the sources -----------------------------------------------------------------------------


def branch_init(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return the branch's initial `weights`, and as `rows` the ascending ids (R,) of the slot's examples.

    With `labels` = 1, `rows` also holds their labels (R,).
    """
    slot = backend.slot_of(task, params)
    rows = _labelled_examples(backend, slot) if params.get("labels", 1) else Weights({"ids": backend.rows.ids(slot)})
    return {"weights": _initial_parameters(backend, branch_of(backend, slot)), "rows": rows}, {}


def _labelled_examples(backend: TensorBackend, slot: int) -> Weights:
    """Return the ids and labels of the slot's examples."""
    ids = backend.rows.ids(slot)
    index, _ = backend.rows.find_by_ids(slot, ids.numpy())
    rows = backend.rows.train(slot)
    y = rows.scaled_batch(torch.from_numpy(index))[1]
    examples = Weights({"ids": ids, "labels": to_wire_targets(y, backend.models.spec.classes)})
    if rows.target_scale is not None and backend.job.evaluation.where == "federated":
        examples[TARGET_SCALE] = torch.stack(rows.target_scale)
    return examples


def try_branch(backend: TensorBackend, slot: int) -> None:
    """Dry-run the branch's forward and backward pass, with a gradient of zeros."""
    model = vertical_model_of(backend)
    weights = _initial_parameters(backend, branch_of(backend, slot))
    outputs = branch_forward(backend, "", {"weights": weights}, {"slot": slot, "step": 1})[0]
    backend.encode(outputs["features"])
    gradient = Weights(pack_activations("z", torch.zeros_like(outputs["graph"].output), model.wire))
    segment_step(backend, "", {"weights": weights, "graph": outputs["graph"], "gradient": gradient}, {})


def branch_forward(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Compute the `features` (B, Z) of the batch for `step`, which counts from 1, in the slot's view.

    The input `ids` (R,) lists the job's examples if this slot has different ones. An example that it lacks gives zeros.
    """
    model = vertical_model_of(backend)
    slot = backend.slot_of(task, params)
    step = int(params["step"])
    ids = inputs.get("ids")
    x, _, is_present = backend.batches.aligned_batch(slot, step - 1, ids and ids["ids"])
    backend.models.seed_module_rng("branch", slot, step)
    parameters = leaf_parameters(backend, branch_of(backend, slot), inputs["weights"])
    z = forward(backend, branch_of(backend, slot), parameters, x).output
    if not bool(is_present.all()):
        mask_shape = (-1,) + (1,) * (z.dim() - 1)
        z = z * is_present.reshape(mask_shape)
    return {"features": Weights(pack_activations("z", z, model.wire)), "graph": ForwardGraph(z, parameters)}, {}


def branch_held(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Compute the `features` of the held-out examples `ids`. An example that the slot lacks gives zeros."""
    slot = backend.slot_of(task, params)
    model = vertical_model_of(backend)
    ids = inputs["ids"]["ids"]
    index, is_present = backend.rows.find_by_ids(slot, ids.numpy())
    rows = backend.rows.train(slot)
    z = torch.zeros(len(ids), *model.spec.feature_shapes[slot], dtype=backend.dtype, device=backend.device)
    positions = torch.from_numpy(is_present).nonzero().flatten()
    batch_size = segment_batch_size(backend, model.bounds[0])
    with torch.no_grad():
        for batch in (slice(start, start + batch_size) for start in range(0, len(index), batch_size)):
            x, _ = rows.take(torch.from_numpy(index[batch]))
            z[positions[batch]] = forward_in_eval_mode(branch_of(backend, slot), inputs["weights"], x)
    return {"features": Weights(pack_activations("z", z, model.wire))}, {}


# -- the segments behind them -----------------------------------------------------------------


def segment_init(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return the initial `weights` of the segment with the number `segment`.

    `state_bytes` is the size of their replica, or 0 if the job asks for a replica of every checkpoint.
    """
    weights = _initial_parameters(backend, segment_of(backend, int(params["segment"])))
    copies = replica_copies(backend.job) if backend.job.checkpoint is UNSET else 0
    return {"weights": weights}, {"state_bytes": copies * sum(tensor.nbytes for tensor in weights.values())}


def align(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Match the sources' examples, the inputs `rows{slot}`, by id, and settle which examples the job uses.

    The output `ids` (R,) lists all examples with a known label in ascending order, and `rows` adds their labels. With
    `own` = 1 the labels come from this node's data, and otherwise from the sources. The fraction `holdout` of the
    examples goes to `held` and `held_ids` instead. Without a holdout, the metric `same{slot}` is 1 for a slot that has
    exactly the job's examples.

    Raise OpError if two sources label an example differently, or if one shares no example with the others.
    """
    slots = numbers_after_prefix(inputs, "rows")
    rows_by_slot = {slot: inputs[f"rows{slot}"] for slot in slots}
    if params.get("own"):
        labelled_rows = [_labelled_examples(backend, 0)]
    else:
        labelled_rows = [rows for rows in rows_by_slot.values() if "labels" in rows]
    ids, labels = (torch.cat([rows[name] for rows in labelled_rows]) for name in ("ids", "labels"))
    all_ids, inverse = torch.unique(ids, return_inverse=True)
    unique_labels = torch.empty(len(all_ids), *labels.shape[1:], dtype=labels.dtype)
    unique_labels[inverse] = labels
    conflicts = (unique_labels[inverse] != labels).reshape(len(labels), -1).any(1)
    if bool(conflicts.any()):
        first_conflict_id = int(ids[int(conflicts.nonzero()[0])])
        raise OpError(
            f"{int(conflicts.sum())} examples have other labels on one source than on another; "
            f"the first has id {first_conflict_id}"
        )
    presence_by_slot = {slot: torch.isin(all_ids, rows["ids"]) for slot, rows in rows_by_slot.items()}
    source_counts = torch.stack(list(presence_by_slot.values())).sum(0)
    if params.get("own"):
        source_counts += 1  # this node's data counts as a source of every example
    for slot, is_present in presence_by_slot.items():
        if not bool(is_present.any()) or (len(slots) > 1 and int(source_counts[is_present].max()) < 2):
            raise OpError(
                f"the source of slot {slot} has no example in common with any other; "
                "are the ids those of the same events?"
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
    held_out_indices = shuffled[:held_out_count].sort().values
    train_indices = shuffled[held_out_count:].sort().values
    outputs = {
        **_example_outputs("held", "held_ids", all_ids[held_out_indices], unique_labels[held_out_indices]),
        **_example_outputs("rows", "ids", all_ids[train_indices], unique_labels[train_indices]),
    }
    if TARGET_SCALE in labelled_rows[0]:
        outputs["held"][TARGET_SCALE] = labelled_rows[0][TARGET_SCALE]
    return outputs, {}


def _example_outputs(labelled_name: str, ids_name: str, ids: Tensor, labels: Tensor) -> dict[str, Any]:
    """Return two outputs: the labelled examples for the junction, and their ids alone for the sources."""
    return {labelled_name: Weights({"ids": ids, "labels": labels}), ids_name: Weights({"ids": ids})}


def segment_forward(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Compute the `features` (B, Z) for the next segment, and pass the batch's labels on with them."""
    graph = _forward_segment(backend, inputs, params)
    y = _batch_labels(backend, inputs, int(params["step"]))
    features = Weights({**pack_activations("z", graph.output, vertical_model_of(backend).wire), "labels": y})
    return {"features": features, "graph": graph}, {"examples": float(len(y))}


def segment_loss(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Take a step on the last segment, in place, and report the mean loss of the batch.

    The outputs are `weights`, `opt` and, for each input, its dl/dz (B, Z) as `gradient{slot}`. With `defer` = 1,
    `grads` replaces `weights` and `opt`, and `segment_update` finishes the step.
    """
    graph = _forward_segment(backend, inputs, params)
    y = _batch_labels(backend, inputs, int(params["step"])).to(
        backend.device, backend.dtype if backend.job.regression else torch.int64
    )
    loss = backend.loss.mean(graph.output, y)
    outputs = _backward_and_update(backend, graph, loss, None, inputs, params)
    return outputs, {"loss": require_finite_loss(float(loss.detach()), backend), "examples": float(len(y))}


def segment_step(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Run a segment or branch backward from its output's `gradient`, and step it. Outputs are as in `segment_loss`."""
    graph: ForwardGraph = inputs["graph"]
    gradient = unpack_activations("z", inputs["gradient"], backend, vertical_model_of(backend).wire)
    if gradient.shape != graph.output.shape:
        raise OpError(
            f"the gradient of the cut has shape {tuple(gradient.shape)}, the features had {tuple(graph.output.shape)}"
        )
    return _backward_and_update(backend, graph, graph.output, gradient, inputs, params), {}


def segment_update(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Finish the backward pass that gave `grads`, and take one optimiser step in place."""
    weights, opt = apply_optimiser_step(backend, inputs["weights"], inputs["grads"].compute(), inputs.get("opt"))
    return {"weights": weights, "opt": opt}, {}


def resize_junction(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Adapt the junction layer to a changed set of sources, in place.

    `add{slot}` = 1 zeroes the columns of a source that starts from scratch, and their optimiser state. `drop{slot}` = 1
    removes those of a source that is gone. Neither changes what the other sources contribute.
    """
    weights = inputs["weights"].own()  # copies them if they are read-only
    opt = prepare_optimizer_state(inputs.get("opt"))
    for slot in (*numbers_after_prefix(params, "add"), *numbers_after_prefix(params, "drop")):
        name = f"{COLUMNS_PREFIX}{slot}"
        for key in [key for key in opt if key.endswith(f"/{name}")]:
            del opt[key]  # the optimiser state of these columns starts afresh
        weights.pop(name, None)
    if vertical_model_of(backend).init:
        segment_parameters = dict(segment_of(backend, 0).named_parameters())
        for slot in numbers_after_prefix(params, "add"):
            name = f"{COLUMNS_PREFIX}{slot}"
            if name in segment_parameters:
                weights[name] = torch.zeros_like(segment_parameters[name], device="cpu")
    return {"weights": weights, "opt": opt}, {}


def _forward_segment(backend: TensorBackend, inputs: dict[str, Any], params: Arguments) -> ForwardGraph:
    segment_number = int(params["segment"])
    module = segment_of(backend, segment_number)
    slots = numbers_after_prefix(inputs, "features")
    z = {
        slot: unpack_activations(
            "z", inputs[f"features{slot}"], backend, vertical_model_of(backend).wire
        ).requires_grad_()
        for slot in slots
    }
    batch_sizes = {len(slot_features) for slot_features in z.values()}
    if len(batch_sizes) > 1:
        raise OpError(f"the sources sent batches of {sorted(batch_sizes)} rows for one step")
    removed_columns = [
        name
        for name, _ in module.named_parameters()
        if name.startswith(COLUMNS_PREFIX) and name not in inputs["weights"]
    ]
    parameters = leaf_parameters(backend, module, inputs["weights"], skipped_names=removed_columns)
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
    """Run the backward pass and, unless deferred, the optimiser step. Absent sources' columns get a zero gradient."""
    defer = bool(params.get("defer"))
    codec = vertical_model_of(backend).wire
    if output.requires_grad:
        input_gradients, grads = backward(graph, output, gradient, defer_weight_gradients=defer)
    else:  # a frozen branch
        input_gradients, grads = {}, WeightGradients(new_statistics(graph))
    cut_gradients = {
        f"gradient{slot}": Weights(pack_activations("z", input_gradient, codec))
        for slot, input_gradient in input_gradients.items()
    }
    if defer:
        return {**cut_gradients, "grads": grads}
    weights_and_opt, _ = segment_update(backend, "", {**inputs, "grads": grads}, {})
    return {**cut_gradients, **weights_and_opt}


def _batch_labels(backend: TensorBackend, inputs: dict[str, Any], step: int) -> Tensor:
    """Return the labels (B,) of the step's batch, from `rows` or else from the previous segment's features."""
    rows = inputs.get("rows")
    if rows is None:
        labels: Tensor = inputs["features0"]["labels"]
        return labels
    return rows["labels"][torch.from_numpy(backend.batches.aligned_positions(step - 1, len(rows["ids"])))]


# -- the whole model ---------------------------------------------------------------------------


def joint_whole(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Assemble the full model from `branch{slot}` and `segment{number}`.

    Missing tensors are zeros: the branch of a source that never took part, and the columns of one that was forgotten.
    """
    available_tensors = {
        f"branches.{slot}.{name}": tensor
        for slot in numbers_after_prefix(inputs, "branch")
        for name, tensor in inputs[f"branch{slot}"].items()
    }
    for segment_number in numbers_after_prefix(inputs, "segment"):
        available_tensors |= inputs[f"segment{segment_number}"]
    zeros = partial(torch.zeros, dtype=backend.dtype)
    model = vertical_model_of(backend)
    if model.spec.full_model.factory:  # untrained tensors are never sent, so they come from this node's modules
        shapes = {}
        for prefix, part in _parts(backend, model):
            trained = trained_parameters(backend, part)
            for name, tensor in part.state_dict().items():
                shapes[prefix + name] = tuple(tensor.shape)
                if name not in trained:
                    available_tensors[prefix + name] = tensor.cpu()
    else:
        shapes = model.spec.parameter_shapes()
    weights = {
        name: available_tensors[name].clone() if name in available_tensors else zeros(shape)
        for name, shape in shapes.items()
    }
    return {"weights": Weights(weights)}, {}


def _initial_parameters(backend: TensorBackend, module: nn.Module) -> Weights:
    return Weights(
        {name: tensor.detach().to("cpu", copy=True) for name, tensor in trained_parameters(backend, module).items()}
    )
