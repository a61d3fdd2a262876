"""The tensor computations (ops) of decomposed training, a form of split learning.

The model's blocks of layers are cut into a front, a trunk and optionally a tail. Front and tail run on each node with
data, which is known by its slot, the number of its part of the data. The trunk runs on one node. A step of the cut
model equals a step of the full model on the union of the batches. The trunk takes all examples (rows) in slot order, as
one batch or a few micro-batches. The fronts finish the backward pass from dl/dz, the gradient of the loss at the cut,
and their gradients are summed before the optimiser step. Only a codec in the job's setting `method.wire` loses
precision.

An op gets the `backend` (this node's model and data), the id of the calling `task`, named `inputs` and scalar `params`.
It returns named outputs and metrics, and is registered in `op_table.py`. Among those names, `local` is the weights of
front and tail, `rows` a front's activations and labels, and `opt` the optimiser state. With the param `own` = 1,
gradients are those of the mean loss over one front's batch instead of over all. In shapes, B is the batch size of one
front, N that of all fronts together, Z the shape of an example at the cut, and Z' its shape after the trunk.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from fog_common.errors import OpError
from fog_common.system.heap import return_freed_memory
from fog_learning.core.backend import OpResult
from fog_learning.core.costs.cut_codecs import CutCodec
from fog_learning.core.evaluation.evaluation_sums import EXAMPLES
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import Weights
from fog_learning.job.pretrained import is_pretrained
from fog_learning.methods.fcddt.messages import WHOLE_BATCH, Plan, trunk_block_range
from fog_learning.training.backends.row_sources import to_wire_targets
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.local_loop import compute_metrics
from fog_learning.training.segments import (
    ForwardGraph,
    WeightGradients,
    apply_optimiser_step,
    backward,
    forward,
    forward_in_eval_mode,
    leaf_parameters,
    numbers_after_prefix,
    pack_activations,
    require_finite_loss,
    segment_batch_size,
    trained_parameters,
    unpack_activations,
)
from fog_learning.validation.job_reader import resolve_method


@dataclass(slots=True)
class SplitModel:
    """The job's model, cut into its parts.

    `wire` is the codec for activations and their gradients. With `u_shaped`, the labels and the last blocks (`tail`)
    stay on the nodes.
    """

    wire: CutCodec
    is_front_frozen: bool
    u_shaped: bool
    block_ranges: dict[str, tuple[int, int]]
    """The first block of `front`, `trunk` and `tail`, and the first block after each. A node builds only its own."""
    front_parameter_names: set[str]
    """The names of the tensors that the trunk sends to the nodes. All others keep their initial values there."""
    is_front_evaluating: bool
    """Whether a frozen front stays in evaluation mode, as a pretrained one does, or one with BatchNorm."""
    modules: dict[str, nn.Module] = field(default_factory=dict)


_split_models: WeakKeyDictionary[TensorBackend, SplitModel] = WeakKeyDictionary()


def split_model_of(backend: TensorBackend) -> SplitModel:
    """Return the backend's cached cut model. Raise ConfigError if the model cannot be cut where the job says."""
    split = _split_models.get(backend)
    if split is None:
        plan = resolve_method(backend.job)[1]
        assert isinstance(plan, Plan)
        models = backend.models
        trunk_start, trunk_end = trunk_block_range(plan, models.block_names)
        ranges = {
            "front": (0, trunk_start),
            "trunk": (trunk_start, trunk_end),
            "tail": (trunk_end, len(models.block_names)),
        }
        names = models.changing_names(*ranges["front"]) | models.changing_names(*ranges["tail"])
        is_front_given = plan.is_front_frozen and is_pretrained(backend.job.model)
        split = _split_models[backend] = SplitModel(
            plan.wire,
            plan.is_front_frozen,
            plan.u_shaped,
            ranges,
            set() if is_front_given else names,
            is_front_given or (plan.is_front_frozen and bool(names & models.statistics)),
        )
    return split


def part_of(backend: TensorBackend, part: str) -> nn.Module:
    """Return the module of `front`, `trunk` or `tail`, in training mode."""
    split = split_model_of(backend)
    if (module := split.modules.get(part)) is None:
        module = split.modules[part] = backend.models.build_module(*split.block_ranges[part]).to(backend.device)
        if part == "trunk":  # every op brings the weights, so the module's own would only take memory
            for parameter in filter(lambda parameter: parameter.requires_grad, module.parameters()):
                parameter.data = parameter.new_zeros(()).expand(parameter.shape)
            return_freed_memory()
    return module if module.training else module.train()


def _parameters_of(backend: TensorBackend, part: str, weights: Weights, grad: bool = True) -> dict[str, Tensor]:
    if part == "front" and not split_model_of(backend).front_parameter_names:
        return {}
    return leaf_parameters(backend, part_of(backend, part), weights, grad)


# -- the fronts ------------------------------------------------------------------------------


def front_forward(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Run the front on the slot's batch for `step`, which counts from 1.

    The output `rows` holds the activations z (B, Z) and, unless `u_shaped`, the labels (B,).
    """
    split = split_model_of(backend)
    slot = backend.slot_of(task, params)
    step = int(params["step"])
    x, y = backend.batches.batch_at(slot, step - 1)
    backend.models.seed_module_rng("front", slot, step)
    # The weights become the leaves of a new autograd graph, which no other forward pass shares.
    parameters = _parameters_of(backend, "front", inputs["local"], grad=not split.is_front_frozen)
    with torch.set_grad_enabled(not split.is_front_frozen):
        if split.is_front_evaluating:
            graph = ForwardGraph(forward_in_eval_mode(part_of(backend, "front"), parameters, x), parameters)
        else:
            graph = forward(backend, part_of(backend, "front"), parameters, x)
    rows = Weights(pack_activations("z", graph.output, split.wire))
    if not split.u_shaped:
        rows["labels"] = to_wire_targets(y, backend.models.spec.classes)
    outputs: dict[str, Any] = {"rows": rows}
    if not split.is_front_frozen:
        outputs["graph"] = graph
    return outputs, {"examples": float(len(y))}


def try_front(backend: TensorBackend, slot: int) -> None:
    """Dry-run the front's forward and backward pass, with a gradient of zeros from the trunk."""
    split = split_model_of(backend)
    parts = [part_of(backend, "front"), *([part_of(backend, "tail")] if split.u_shaped else [])]
    front_weights = Weights(
        {
            name: tensor.detach().to("cpu", copy=True)
            for part in parts
            for name, tensor in trained_parameters(backend, part).items()
        }
    )
    if not split.is_front_frozen and not any(parameter.requires_grad for parameter in parts[0].parameters()):
        raise OpError(
            "the blocks on the nodes have no parameter that is trained; set method.backward: "
            "frozen_front, or cut the model later"
        )
    outputs = front_forward(backend, "", {"local": front_weights}, {"slot": slot, "step": 1})[0]
    backend.encode(outputs["rows"])
    if not split.is_front_frozen:
        cut_gradient = Weights(pack_activations("z", torch.zeros_like(outputs["graph"].output), split.wire))
        front_step(backend, "", {"local": front_weights, "graph": outputs["graph"], "cut": cut_gradient}, {})


def front_head(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Run the tail (the model's head) and the loss on the trunk's `features`, forward and backward.

    The output `heads` is dl/dfeatures (B, Z'), and `tail` holds the gradients of the tail's weights. The reported loss
    is this front's part: the sum over its B rows, divided by `total`.
    """
    split = split_model_of(backend)
    slot = backend.slot_of(task, params)
    step = int(params["step"])
    _, y = backend.batches.batch_at(slot, step - 1)
    backend.models.seed_module_rng("tail", slot, step)
    features = unpack_activations("z", inputs["features"], backend, split.wire).requires_grad_()
    if len(features) != len(y):
        raise OpError(f"features of {len(features)} rows came back for a batch of {len(y)}")
    graph = forward(backend, part_of(backend, "tail"), _parameters_of(backend, "tail", inputs["local"]), features)
    graph.inputs_by_slot = {slot: features}
    total_rows = float(params["total"])
    loss = backend.loss.total(graph.output, y) / total_rows
    input_gradients, gradients = backward(graph, loss, defer_weight_gradients=False)
    local_scale = total_rows / len(y) if int(params["own"]) else 1.0
    tail_weight_gradients = Weights(
        {
            name: gradient if local_scale == 1.0 or name in backend.models.statistics else gradient * local_scale
            for name, gradient in gradients.compute().items()
        }
    )
    feature_gradient = Weights(pack_activations("z", input_gradients[slot], split.wire))
    metrics = {"loss": require_finite_loss(float(loss.detach()), backend)}
    return {"heads": feature_gradient, "tail": tail_weight_gradients}, metrics


def front_backward(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Finish the backward pass, and return this front's `gradient` of its weights, which the trunk sums."""
    return {"gradient": _front_gradient(backend, inputs)}, {}


def front_step(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Take one local optimiser step on the front, in place. Without `opt`, the optimiser starts fresh."""
    front_weights, opt = apply_optimiser_step(
        backend, inputs["local"], _front_gradient(backend, inputs), inputs.get("opt")
    )
    return {"local": front_weights, "opt": opt}, {}


def _front_gradient(backend: TensorBackend, inputs: dict[str, Any]) -> Weights:
    graph: ForwardGraph = inputs["graph"]
    cut_gradient = unpack_activations("z", inputs["cut"], backend, split_model_of(backend).wire)
    if cut_gradient.shape != graph.output.shape:
        raise OpError(
            f"the gradient of the cut has shape {tuple(cut_gradient.shape)}, "
            f"the activations had {tuple(graph.output.shape)}"
        )
    gradient = backward(graph, graph.output, cut_gradient)[1].compute()
    gradient.update(inputs.get("tail") or {})
    return gradient


# -- the trunk -------------------------------------------------------------------------------


def split_init(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return the initial weights, which depend on the seed, divided into `local` and `trunk`.

    The metric WHOLE_BATCH says that the trunk has layers such as BatchNorm, which must see all of a step's rows at once.
    """
    split = split_model_of(backend)
    copy = Weights({name: tensor.clone() for name, tensor in backend.models.initial_weights().items()})
    front_weights = Weights({name: tensor for name, tensor in copy.items() if name in split.front_parameter_names})
    trunk_weights = Weights({name: tensor for name, tensor in copy.items() if name not in split.front_parameter_names})
    backend.models.release_initial_weights()
    has_statistics = backend.models.statistics & backend.models.changing_names(*split.block_ranges["trunk"])
    return {"local": front_weights, "trunk": trunk_weights}, {WHOLE_BATCH: 1.0} if has_statistics else {}


def trunk_step(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Run the trunk forward and backward on the union of the fronts' rows, and report the mean loss over N.

    The outputs are `cut{slot}`, which is dl/dz (B, Z), and `grads`, which `trunk_update` finishes. If the rows are only
    one micro-batch, `total` is N and the loss is their part of the mean. Raise OpError if a front sent another number
    of rows than its `examples{slot}` says.
    """
    graph, labels = _forward_union_batch(backend, inputs, params)
    y = torch.cat(labels)
    total_rows = int(params.get("total", len(y)))
    for slot, z in graph.inputs_by_slot.items():
        reported_rows = params.get(f"examples{slot}", len(z))
        if reported_rows != len(z):
            raise OpError(f"slot {slot} counted {reported_rows} rows for this step and sent {len(z)}")
    loss = backend.loss.mean(graph.output, y) * (len(y) / total_rows)
    cut_gradients, grads = backward(graph, loss)
    cut_outputs = _pack_cut_gradients(backend, cut_gradients, total_rows, scale_to_local_mean=bool(params["own"]))
    return {**cut_outputs, "grads": grads}, {"loss": require_finite_loss(float(loss.detach()), backend)}


def trunk_forward(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return the trunk's output `features{slot}` (B, Z') for each front (u_shaped). The graph stays in this process."""
    graph = _forward_union_batch(backend, inputs, params)[0]
    wire = split_model_of(backend).wire
    parts = torch.split(graph.output, [len(z) for z in graph.inputs_by_slot.values()])
    features: dict[str, Any] = {
        f"features{slot}": Weights(pack_activations("z", part, wire))
        for slot, part in zip(graph.inputs_by_slot, parts, strict=True)
    }
    return {**features, "graph": graph}, {}


def trunk_backward(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Turn `heads{slot}`, which is dl/dfeatures, into the outputs that `trunk_step` gives (u_shaped)."""
    graph: ForwardGraph = inputs["graph"]
    tail_gradient = torch.cat(
        [
            unpack_activations("z", inputs[f"heads{slot}"], backend, split_model_of(backend).wire)
            for slot in graph.inputs_by_slot
        ]
    )
    if tail_gradient.shape != graph.output.shape:
        raise OpError(
            f"head gradients have shape {tuple(tail_gradient.shape)}, the features had {tuple(graph.output.shape)}"
        )
    cut_gradients, grads = backward(graph, graph.output, tail_gradient)
    total_rows = len(tail_gradient)
    cut_outputs = _pack_cut_gradients(backend, cut_gradients, total_rows, scale_to_local_mean=bool(params["own"]))
    return {**cut_outputs, "grads": grads}, {}


def split_apply(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Sum the fronts' gradients in slot order and step their weights in place. `trunk_update` ends the same step.

    Their statistics are averaged.
    """
    gradient_sum = Weights({name: torch.zeros_like(tensor) for name, tensor in inputs["local"].items()})
    slots = numbers_after_prefix(inputs, "gradient")  # the inputs are gradient0, gradient1 and so on
    for slot in slots:
        _check_same_tensors(inputs[f"gradient{slot}"], gradient_sum, slot)
        for name, gradient in inputs[f"gradient{slot}"].items():
            gradient_sum[name].add_(gradient)
    for name in backend.models.statistics & gradient_sum.keys():
        gradient_sum[name] = _as_dtype(gradient_sum[name] / len(slots), gradient_sum[name].dtype)
    # The optimiser's step counter is advanced only once, by `trunk_update`.
    front_weights, opt = apply_optimiser_step(
        backend, inputs["local"], gradient_sum, inputs.get("opt"), count_step=False
    )
    return {"local": front_weights, "opt": opt}, {}


def trunk_gradients(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Finish the backward passes `grads{index}`, which frees them, and sum their weight gradients in that order."""
    first, *others = (inputs[name] for name in sorted(inputs) if name.startswith("grads"))
    gradients = first.compute()
    for other in others:
        gradients = Weights({name: gradients[name] + gradient for name, gradient in other.compute().items()})
    return {"grads": WeightGradients(gradients)}, {}


def trunk_update(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Finish the trunk's weight gradients and take its optimiser step, in place."""
    gradients = trunk_gradients(backend, task, inputs, params)[0]["grads"].compute()
    trunk, opt = apply_optimiser_step(backend, inputs["trunk"], gradients, inputs.get("opt"))
    return {"trunk": trunk, "opt": opt}, {}


def split_mean(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Average the weights `local{slot}`, weighted by `examples{slot}`. The sum is in float64 and in slot order."""
    slots = numbers_after_prefix(inputs, "local")
    total_examples = sum(float(params[f"examples{slot}"]) for slot in slots)
    template = inputs[f"local{slots[0]}"]
    mean = Weights({name: torch.zeros(tensor.shape, dtype=torch.float64) for name, tensor in template.items()})
    for slot in slots:
        _check_same_tensors(inputs[f"local{slot}"], template, slot)
        for name, tensor in inputs[f"local{slot}"].items():
            mean[name].add_(tensor, alpha=float(params[f"examples{slot}"]) / total_examples)
    return {"local": Weights({name: _as_dtype(tensor, template[name].dtype) for name, tensor in mean.items()})}, {}


def split_join(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Join the parts into the weights of the full model, in the model's order.

    Without `copy` they share memory with the parts, which suits only the op that runs next or the job's result.
    """
    parts = {**inputs["local"], **inputs["trunk"]}
    models = backend.models
    names = models.cut_module.tensor_types if models.spec.factory else models.spec.parameter_shapes()
    full_weights = {name: parts[name] for name in names}
    if params.get("copy"):
        full_weights = {name: tensor.clone() for name, tensor in full_weights.items()}
    return {"weights": Weights(full_weights)}, {}


# -- federated evaluation --------------------------------------------------------------------


def front_evaluate(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Advance a front's evaluation by one batch of held-out rows.

    It adds the trunk's `features` for the previous batch to `outputs`, in place, and returns the activations (B, Z) of
    batch number `batch` as `rows`. After the last batch it instead reports the metrics of all held-out rows, in the
    form of `evaluation_sums`.
    """
    held_out = backend.rows.held_out(backend.slot_of(task, params))
    batch_size = segment_batch_size(backend, split_model_of(backend).block_ranges["front"][1])
    batch = int(params["batch"])
    outputs = inputs["outputs"] if batch else Weights()
    if batch:
        _, y = held_out.take(slice((batch - 1) * batch_size, batch * batch_size))
        output = unpack_activations("z", inputs["features"], backend, "float32")
        if len(output) != len(y):
            raise OpError(f"outputs of {len(output)} rows came back for a batch of {len(y)}")
        if split_model_of(backend).u_shaped:
            output = _evaluate_part(backend, "tail", inputs["local"], output)
        outputs[f"output{batch}"] = output.cpu()
        outputs[f"loss{batch}"] = backend.loss.total(output, y).cpu()
    if batch * batch_size < len(held_out):
        x, _ = held_out.take(slice(batch * batch_size, (batch + 1) * batch_size))
        return {"rows": Weights({"z": _evaluate_part(backend, "front", inputs["local"], x)}), "outputs": outputs}, {}
    if not len(held_out):
        return {"outputs": outputs}, {EXAMPLES: 0.0}
    all_outputs = torch.cat([outputs[f"output{batch_number}"] for batch_number in range(1, batch + 1)])
    loss = sum(float(outputs[f"loss{batch_number}"]) for batch_number in range(1, batch + 1))
    # The metrics of a regression are computed on unscaled values.
    metrics = compute_metrics(backend, *held_out.in_original_unit(all_outputs))
    return {"outputs": Weights()}, {**metrics, "loss": loss / len(held_out), EXAMPLES: float(len(held_out))}


def trunk_evaluate(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return as `features` the trunk's outputs for a front's held-out `rows`."""
    activations = unpack_activations("z", inputs["rows"], backend, "float32")
    features = _evaluate_part(backend, "trunk", inputs["trunk"], activations)
    return {"features": Weights({"z": features})}, {}


def _evaluate_part(backend: TensorBackend, part: str, weights: Weights, value: Tensor) -> Tensor:
    with torch.no_grad():
        return forward_in_eval_mode(part_of(backend, part), _parameters_of(backend, part, weights, grad=False), value)


# -- utilities -------------------------------------------------------------------------------


def _forward_union_batch(
    backend: TensorBackend, inputs: dict[str, Any], params: Arguments
) -> tuple[ForwardGraph, list[Tensor]]:
    """Run the trunk on all rows (N, Z) in slot order. Return its graph and each slot's labels, if labels are sent."""
    split = split_model_of(backend)
    slots = numbers_after_prefix(inputs, "rows")
    rows = {slot: inputs[f"rows{slot}"] for slot in slots}
    # `torch.cat` copies the activations below, so they need not be aligned in memory.
    activations = {
        slot: unpack_activations("z", value, backend, split.wire, aligned=False)
        .detach()
        .requires_grad_(not split.is_front_frozen)
        for slot, value in rows.items()
    }
    labels: list[Tensor] = []
    if not split.u_shaped:
        labels = [_validated_labels(backend, slot, value, len(activations[slot])) for slot, value in rows.items()]
    # Each micro-batch, which is known by its first slot, gets random draws of its own. Only they have `total`.
    micro_batch_key = slots[:1] if "total" in params else []
    backend.models.seed_module_rng("trunk", int(params["step"]), *micro_batch_key)
    graph = forward(
        backend,
        part_of(backend, "trunk"),
        _parameters_of(backend, "trunk", inputs["trunk"]),
        torch.cat(list(activations.values())),
    )
    graph.inputs_by_slot = {} if split.is_front_frozen else activations
    return graph, labels


def _validated_labels(backend: TensorBackend, slot: int, rows: dict[str, Tensor], count: int) -> Tensor:
    """Return the labels (B,) that a slot sent. Raise OpError if they are missing or do not fit."""
    if "labels" not in rows:
        raise OpError(
            f"slot {slot} sent activations without labels, which the trunk needs; "
            "if labels are to stay on the nodes, set method.u_shaped: true"
        )
    y = rows["labels"].to(backend.device, backend.dtype if backend.job.regression else torch.int64)
    if len(y) != count:
        raise OpError(f"slot {slot} sent {len(y)} labels for {count} rows")
    if not backend.job.regression and len(y):
        lowest, highest = int(y.min()), int(y.max())
        class_count = backend.models.spec.classes
        if lowest < 0 or highest >= class_count:
            invalid_label = highest if highest >= class_count else lowest
            raise OpError(f"slot {slot} sent label {invalid_label}, the model has {class_count} outputs")
    return y


def _pack_cut_gradients(
    backend: TensorBackend, gradients: dict[int, Tensor], total_rows: int, scale_to_local_mean: bool
) -> dict[str, Weights]:
    """Encode each slot's dl/dz (B, Z) as `cut{slot}`. `scale_to_local_mean` multiplies it by `total_rows` / B."""
    wire = split_model_of(backend).wire
    return {
        f"cut{slot}": Weights(
            pack_activations("z", gradient * (total_rows / len(gradient)) if scale_to_local_mean else gradient, wire)
        )
        for slot, gradient in gradients.items()
    }


def _as_dtype(mean: Tensor, dtype: torch.dtype) -> Tensor:
    return (mean if dtype.is_floating_point else mean.round()).to(dtype)


def _check_same_tensors(tensors: Weights, template: Weights, slot: int) -> None:
    if set(tensors) != set(template) or any(tensors[name].shape != template[name].shape for name in template):
        raise OpError(
            f"slot {slot} sent other tensors than the front has: "
            f"{', '.join(sorted(set(tensors) ^ set(template))[:3]) or 'shapes differ'}"
        )
