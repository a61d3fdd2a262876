"""The ops of a training step of `fcddt`, and those that make and join the parts' weights."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import reduce
from typing import Any

import torch
from torch import Tensor

from fog_common.errors import OpError
from fog_learning.core.backend import OpResult
from fog_learning.core.method import AUTO
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import Weights
from fog_learning.methods.fcddt.ops.parts import TAIL, parts_of
from fog_learning.training.backends.row_sources import from_wire_targets, to_wire_targets
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.segments import (
    ForwardGraph,
    WeightGradients,
    accumulate_gradients,
    apply_optimiser_step,
    backward,
    forward,
    forward_in_eval_mode,
    numbers_after_prefix,
    pack_activations,
    require_finite_loss,
    unpack_activations,
)


@dataclass(slots=True)
class Work:
    """What a part keeps between the ops of one step. The first forward pass makes it."""

    parameters: dict[str, Tensor]
    """The leaves of all micro-batches' graphs, in which their gradients add up, and the part's statistics."""
    batch: list[tuple[Tensor, Tensor]] = field(default_factory=list)
    """A front's pieces."""
    labels: Counter[int] = field(default_factory=Counter)
    """The labels that count, by slot."""
    graphs: dict[int, ForwardGraph] = field(default_factory=dict)
    others: list[WeightGradients] = field(default_factory=list)
    """The gradients that the stages have sent, and those that the last backward pass has left to compute."""

    def take_gradients(self, names: Iterable[str]) -> Weights:
        """Return the gradients of those weights that have any, and in place of a statistic's its new value."""
        sums = Weights()
        self.others = [WeightGradients(other.compute()) for other in self.others]
        for name in names:
            terms = [other.computed.pop(name) for other in self.others if name in other.computed]
            leaf = self.parameters.pop(name, None)
            if leaf is not None and (own := leaf.grad if leaf.requires_grad else leaf) is not None:
                terms.append(own)
            if terms:
                sums[name] = sum((term.cpu() for term in terms[1:]), terms[0].cpu()).contiguous()
        return sums


def _forward(backend: TensorBackend, work: Work, part: int, x: Tensor, *seed: int | str) -> ForwardGraph:
    parts = parts_of(backend)
    parameters = {name: work.parameters[name] for name in parts.used[part]}
    backend.models.seed_module_rng(*seed)
    if part == 0 and parts.is_front_evaluating:
        return ForwardGraph(forward_in_eval_mode(parts.module(part), parameters, x), parameters)
    graph = forward(backend, parts.module(part), parameters, x)
    work.parameters |= parameters  # forward may have replaced a statistic
    return graph


def _position(params: Arguments) -> tuple[int, ...]:
    """Return the step and any later index, so that each micro-batch draws random numbers of its own."""
    return (int(params["step"]), *filter(None, [int(params["index"])]))


def _packed(backend: TensorBackend, values: Tensor) -> Weights:
    return Weights(pack_activations("z", values, parts_of(backend).plan.wire))


def _unpacked(backend: TensorBackend, tensors: Weights) -> Tensor:
    return unpack_activations("z", tensors, backend, parts_of(backend).plan.wire)


def _loss(backend: TensorBackend, output: Tensor, y: Tensor, params: Arguments) -> tuple[Tensor, dict[str, float]]:
    """Return a micro-batch's part of the step's mean loss, and that as metrics."""
    loss = backend.loss.total(output, y) / max(1, int(params["total"]))
    return loss, {"loss": require_finite_loss(float(loss.detach()), backend)}


def _checked_gradient(gradient: Tensor, graph: ForwardGraph) -> Tensor:
    if gradient.shape != graph.output.shape:
        raise OpError(
            f"the gradient of the cut has shape {tuple(gradient.shape)}, the activations had {tuple(graph.output.shape)}"
        )
    return gradient


# -- the fronts ------------------------------------------------------------------------------


def front_forward(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Run the front on one piece of the slot's batch. `rows` also holds the labels, unless they stay with the tail."""
    parts, slot, index = parts_of(backend), backend.slot_of(task, params), int(params["index"])
    learns = not parts.plan.is_front_frozen
    work: Work = inputs.get("work")  # type: ignore[assignment]
    if not index:
        x, y = backend.batches.batch_at(slot, int(params["step"]) - 1)
        count = min(int(params["count"]), len(y))
        work = Work(parts.parameters(TAIL, inputs) | parts.parameters(0, inputs, learns))
        work.batch = list(zip(x.tensor_split(count), y.tensor_split(count), strict=True))
        work.labels[slot] = backend.loss.count(y)
    x, y = work.batch[index]
    with torch.set_grad_enabled(learns):
        # The pieces share their memory, which a module may change in place.
        graph = _forward(backend, work, 0, x.clone() if work.batch[1:] else x, "front", slot, *_position(params))
    if learns:
        work.graphs[index] = graph
    rows = _packed(backend, graph.output)
    if not parts.plan.u_shaped:
        rows["labels"] = to_wire_targets(y, backend.models.spec.classes)
    examples = sum(len(y) for _, y in work.batch)
    return {"rows": rows} | ({} if index else {"work": work}), {
        "examples": float(examples),
        "labels": float(work.labels[slot]),
    }


def try_front(backend: TensorBackend, slot: int) -> None:
    """Dry-run the front's forward and backward pass, with a gradient of zeros from the trunk."""
    if backend.job.method.get("cut") == AUTO:  # the worker starts again once the cut is chosen
        return
    parts = parts_of(backend)
    inputs: dict[str, Any] = {"local": parts.initial_weights(parts.owned[0])[0]}
    params: Arguments = {"slot": slot, "step": 1, "index": 0, "count": 1, "total": 1}
    inputs |= front_forward(backend, "", inputs, params)[0]
    backend.encode(inputs["rows"])
    if not parts.plan.is_front_frozen:
        inputs["cut"] = _packed(backend, torch.zeros_like(inputs["work"].graphs[0].output))
        front_step(backend, "", inputs, params)


def front_head(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Run the tail and the loss on one piece's `features`, forward and backward."""
    work: Work = inputs["work"]
    _, y = work.batch[int(params["index"])]
    features = _unpacked(backend, inputs["features"]).requires_grad_()
    if len(features) != len(y):
        raise OpError(f"features of {len(features)} rows came back for a batch of {len(y)}")
    graph = _forward(backend, work, TAIL, features.clone(), "tail", backend.slot_of(task, params), *_position(params))
    graph.inputs_by_slot = {0: features}
    loss, metrics = _loss(backend, graph.output, y, params)
    return {"heads": _packed(backend, accumulate_gradients(graph, loss)[0])}, metrics


def front_backward(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Finish one piece's backward pass. After the last, return the `gradient` of the weights, which the trunk sums."""
    work: Work = inputs["work"]
    graph = work.graphs.pop(int(params["index"]))
    accumulate_gradients(graph, graph.output, _checked_gradient(_unpacked(backend, inputs["cut"]), graph))
    is_last = int(params["index"]) + 1 == len(work.batch)
    return {"gradient": work.take_gradients(list(work.parameters))} if is_last else {}, {}


def front_step(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Finish the last piece, and take a local optimiser step in place, on the mean loss over this front's batch."""
    gradient = front_backward(backend, task, inputs, params)[0]["gradient"]
    for name in gradient.keys() - backend.models.statistics:
        gradient[name] = gradient[name] * (int(params["total"]) / max(1, inputs["work"].labels.total()))
    front_weights, opt = apply_optimiser_step(backend, inputs["local"], gradient, inputs.get("opt"))
    return {"local": front_weights, "opt": opt}, {}


# -- the trunk and the stages ----------------------------------------------------------------


def split_init(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return the initial weights that a `part` owns, and `Parts.facts`."""
    parts, part = parts_of(backend), int(params["part"])
    trunk, local = parts.initial_weights(parts.owned[part], parts.owned[0] if part == 1 else ())
    return {"local": local, "trunk": trunk}, parts.facts()


def trunk_lend(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return as `loan` the weights that the stage `part` borrows."""
    weights = {**inputs["local"], **inputs["trunk"]}
    return {
        "loan": Weights({name: weights[name] for name in sorted(parts_of(backend).borrowed(int(params["part"])))})
    }, {}


def trunk_forward(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Run a `part` on all `rows{slot}` in slot order, and return what it sends on.

    That is `rows0` for a next stage, or `features{slot}` of `examples{slot}` rows for the tails. The trunk adds the
    `labels` that the last stage needs.
    """
    parts, part, index = parts_of(backend), int(params["part"]), int(params["index"])
    work: Work = inputs["work"] if index else Work(parts.parameters(part, inputs))
    wants_gradient = part > 1 or not parts.plan.is_front_frozen
    # `torch.cat` copies the activations below, so they need not be aligned in memory.
    activations = {
        slot: unpack_activations("z", inputs[f"rows{slot}"], backend, parts.plan.wire, aligned=False)
        .detach()
        .requires_grad_(wants_gradient)
        for slot in numbers_after_prefix(inputs, "rows")
    }
    outputs: dict[str, Any] = {} if index else {"work": work}
    if part == 1 and (labels := _checked_labels(backend, work, activations, inputs, params)):
        outputs["labels"] = Weights({"labels": to_wire_targets(torch.cat(labels), backend.models.spec.classes)})
    seed = ("trunk",) if part == 1 else ("stage", part)
    graph = _forward(backend, work, part, torch.cat(list(activations.values())), *seed, *_position(params))
    graph.inputs_by_slot = activations if wants_gradient else {}
    work.graphs[index] = graph
    if part < parts.last:
        outputs["rows0"] = _packed(backend, graph.output)
    elif parts.plan.u_shaped:
        slots = numbers_after_prefix(params, "examples")
        pieces = graph.output.split([int(params[f"examples{slot}"]) for slot in slots])
        outputs |= {f"features{slot}": _packed(backend, piece) for slot, piece in zip(slots, pieces, strict=True)}
    return outputs, {}


def _checked_labels(
    backend: TensorBackend, work: Work, activations: dict[int, Tensor], inputs: dict[str, Any], params: Arguments
) -> list[Tensor]:
    """Return the fronts' labels, if they send any. Raise OpError unless they sent what they have counted."""
    labels = []
    for slot, z in activations.items():
        if len(z) != params[f"examples{slot}"]:
            raise OpError(f"slot {slot} counted {params[f'examples{slot}']} rows for this step and sent {len(z)}")
        if parts_of(backend).plan.u_shaped:
            continue
        if "labels" not in inputs[f"rows{slot}"]:
            raise OpError(
                f"slot {slot} sent activations without labels, which the trunk needs; "
                "if labels are to stay on the nodes, set method.u_shaped: true"
            )
        labels.append(_received_labels(backend, inputs[f"rows{slot}"], len(z), f"slot {slot}"))
        work.labels[slot] += backend.loss.count(labels[-1])
        if params.get(f"labels{slot}", work.labels[slot]) != work.labels[slot]:
            raise OpError(f"slot {slot} counted {params[f'labels{slot}']} labels and sent {work.labels[slot]}")
    return labels


def _received_labels(backend: TensorBackend, tensors: Weights, rows: int, sender: str) -> Tensor:
    y = from_wire_targets(tensors["labels"], rows, backend.models.spec.classes, sender)
    return y.to(backend.device, backend.dtype if backend.job.regression else torch.int64)


def trunk_backward(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Run a `part` backward from the `labels` or the `heads{slot}`, and return `cut{slot}`.

    In the last micro-batch, a stage also returns the gradient of what it has `borrowed`, which the trunk then gets as
    `borrowed{stage}`. The gradient of the weights waits for `trunk_update`, because other parts wait for the `cut`.
    """
    parts, part, index = parts_of(backend), int(params["part"]), int(params["index"])
    work: Work = inputs["work"]
    graph, gradient = work.graphs.pop(index), None
    metrics: dict[str, float] = {}
    if "labels" in inputs:
        y = _received_labels(backend, inputs["labels"], len(graph.output), "the trunk")
        output, metrics = _loss(backend, graph.output, y, params)
    else:
        heads = [_unpacked(backend, inputs[f"heads{slot}"]) for slot in numbers_after_prefix(inputs, "heads")]
        output, gradient = graph.output, _checked_gradient(torch.cat(heads) if heads[1:] else heads[0], graph)
    work.others += [WeightGradients(inputs[f"borrowed{each}"]) for each in numbers_after_prefix(inputs, "borrowed")]
    is_last = index + 1 == params["count"]
    if is_last and graph.layers:
        cuts, deferred = backward(graph, output, gradient)
        work.others.append(deferred)
    else:
        cuts = accumulate_gradients(graph, output, gradient)
    outputs = {f"cut{slot}": _packed(backend, cut) for slot, cut in cuts.items()}
    if is_last and part > 1 and parts.borrowed(part):
        outputs["borrowed"] = work.take_gradients(sorted(parts.borrowed(part)))
    return outputs, metrics


def trunk_step(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Run forward and backward in a trunk that computes the loss itself."""
    outputs, _ = trunk_forward(backend, task, inputs, params)
    cuts, metrics = trunk_backward(backend, task, inputs | outputs, params)
    del outputs["labels"]
    return outputs | cuts, metrics


def split_apply(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Sum the fronts' `gradient{slot}` and step their weights in place. `trunk_update` ends the same step.

    Their statistics are averaged. Only in a chain do they have an `opt` of their own, which counts the step.
    """
    parts, slots = parts_of(backend), numbers_after_prefix(inputs, "gradient")
    terms = [inputs["work"].take_gradients(parts.tied_to_front), *(inputs[f"gradient{slot}"] for slot in slots)]
    sums = Weights()
    for slot, term in zip(slots, terms[1:], strict=True):  # a weight that the loss does not depend on has no gradient
        _check_same_tensors(term, Weights({name: each for name, each in inputs["local"].items() if name in term}), slot)
    for name, tensor in inputs["local"].items():
        if gradients := [term[name] for term in terms if name in term]:
            sums[name] = reduce(Tensor.add_, gradients, torch.zeros_like(tensor))
    for name in backend.models.statistics & sums.keys():
        sums[name] = _as_dtype(sums[name] / len(slots), sums[name].dtype)
    front_weights, opt = apply_optimiser_step(backend, inputs["local"], sums, inputs.get("opt"), parts.plan.is_chain)
    return {"local": front_weights, "opt": opt}, {}


def trunk_update(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Take the optimiser step of the trunk or a stage, in place."""
    gradients = inputs["work"].take_gradients(inputs["trunk"])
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
    """Join the parts' weights into those of the full model.

    Without `copy` they share memory with the parts, which suits only the op that runs next or the job's result.
    """
    parts = parts_of(backend)
    tensors = parts.constants | {
        name: tensor.clone() if params.get("copy") else tensor
        for weights in inputs.values()
        for name, tensor in weights.items()
    }
    return {"weights": Weights({name: tensors[parts.aliases.get(name, name)] for name in parts.shapes})}, {}


def _as_dtype(mean: Tensor, dtype: torch.dtype) -> Tensor:
    return (mean if dtype.is_floating_point else mean.round()).to(dtype)


def _check_same_tensors(tensors: Weights, template: Weights, slot: int) -> None:
    if set(tensors) != set(template) or any(tensors[name].shape != template[name].shape for name in template):
        raise OpError(
            f"slot {slot} sent other tensors than the front has: "
            f"{', '.join(sorted(set(tensors) ^ set(template))[:3]) or 'shapes differ'}"
        )
