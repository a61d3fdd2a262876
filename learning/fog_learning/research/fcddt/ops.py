"""Ops of a model that is cut in front, trunk and perhaps tail, for decomposed training (rows: `op_table.py`).

A step of the split model is a step of the whole one on the union batch: the trunk takes all rows in the order of their slots as
one batch or a few micro-batches, fronts finish the backward with dl/dz, gradients are summed before the optimiser. Only a codec in `wire` rounds.

B rows of a front, N of all, Z values at the cut (an example's shape there).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from fog_common.errors import OpError
from fog_learning.core.backend import OpResult
from fog_learning.core.costs.cut_codecs import CutCodec
from fog_learning.core.evaluation_sums import EXAMPLES
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import Weights
from fog_learning.research.fcddt.messages import Plan, cut_at
from fog_learning.research.segments import (
    Graph,
    WeightGradients,
    backward,
    evaluated,
    evaluation_segment,
    finite,
    forward,
    keep_untrained,
    leaves,
    packed,
    slots_of,
    stepped,
    trained,
    unpacked,
)
from fog_learning.training.backends.row_sources import as_sent
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.batch_size import evaluation_batch
from fog_learning.training.local_loop import scores_of
from fog_learning.validation.job_reader import resolve_method


@dataclass(slots=True)
class Split:
    """The job's model, cut. wire: codec of activations and their gradients; frozen: the fronts are not trained; u_shaped:
    labels and the last blocks (tail) are on the nodes."""

    wire: CutCodec
    frozen: bool
    u_shaped: bool
    front: nn.Module
    trunk: nn.Module
    tail: nn.Module | None
    local_names: set[str]
    """Of the trained parameters on the nodes. What is not trained stays in the modules of every node as it was first."""
    ranges: dict[str, tuple[int, int | None]]
    """Blocks of the front, the trunk and the tail."""
    evaluating: dict[str, nn.Module] = field(default_factory=dict)
    """Those of them that were needed for an evaluation."""


_splits: WeakKeyDictionary[TensorBackend, Split] = WeakKeyDictionary()


def split_of(backend: TensorBackend) -> Split:
    """ConfigError if the model cannot be cut there."""
    split = _splits.get(backend)
    if split is None:
        plan = resolve_method(backend.job)[1]
        assert isinstance(plan, Plan)
        first, end = cut_at(plan, backend.models.block_names)
        tail = backend.models.module(end, None) if plan.u_shaped else None
        trunk = backend.models.module(first, end if plan.u_shaped else None)
        front = backend.models.module(0, first)
        local = {name for part in (front, tail) if part is not None for name in trained(backend, part)}
        for part in (front, trunk, tail):
            keep_untrained(backend, part)
        ranges = {"front": (0, first), "trunk": (first, end if plan.u_shaped else None), "tail": (end, None)}
        split = _splits[backend] = Split(plan.wire, plan.frozen, plan.u_shaped, front.train(), trunk.train(), tail, local, ranges)
    return split


# -- the fronts ------------------------------------------------------------------------------


def front_forward(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """rows: z (B, Z) of the slot's batch at `step` (from 1) and, unless u_shaped, its labels (B,). Gives examples = B."""
    split = split_of(backend)
    slot, step = backend.slot_of(task, numbers), int(numbers["step"])
    x, y = backend.batches.at(slot, step - 1)
    backend.models.seed_draws("front", slot, step)
    parameters = leaves(backend, split.front, inputs["local"], grad=not split.frozen)
    with torch.set_grad_enabled(not split.frozen):
        graph = forward(backend, split.front, parameters, x)
    rows = Weights(packed("z", graph.output, split.wire))
    if not split.u_shaped:
        rows["labels"] = as_sent(y, backend.models.spec.classes)
    outputs: dict[str, Any] = {"rows": rows}
    if not split.frozen:
        outputs["graph"] = graph
    return outputs, {"examples": float(len(y))}


def try_front(backend: TensorBackend, slot: int) -> None:
    """Forward and backward of the front, with a gradient of zeros from the trunk."""
    split = split_of(backend)
    parts = [part for part in (split.front, split.tail) if part is not None]
    local = Weights({name: tensor.detach().to("cpu", copy=True) for part in parts for name, tensor in trained(backend, part).items()})
    if not split.frozen and not trained(backend, split.front):
        raise OpError("the blocks on the nodes have no parameter that is trained; set method.backward: frozen_front, or cut the model later")
    outputs = front_forward(backend, "", {"local": local}, {"slot": slot, "step": 1})[0]
    backend.encode(outputs["rows"])
    if not split.frozen:
        cut = Weights(packed("z", torch.zeros_like(outputs["graph"].output), split.wire))
        front_step(backend, "", {"local": local, "graph": outputs["graph"], "cut": cut}, {})


def front_head(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """heads: dl/dfeatures (B, Z'); tail: gradients of the last blocks. Gives this front's part of the loss, sum over B / total."""
    split = split_of(backend)
    assert split.tail is not None
    slot, step = backend.slot_of(task, numbers), int(numbers["step"])
    _, y = backend.batches.at(slot, step - 1)
    backend.models.seed_draws("tail", slot, step)
    features = unpacked("z", inputs["features"], backend, split.wire).requires_grad_()
    if len(features) != len(y):
        raise OpError(f"features of {len(features)} rows came back for a batch of {len(y)}")
    graph = forward(backend, split.tail, leaves(backend, split.tail, inputs["local"]), features)
    graph.inlets = {slot: features}
    total = float(numbers["total"])
    loss = backend.loss.total(graph.output, y) / total
    heads, gradients = backward(graph, loss, halve=False)
    own = total / len(y) if int(numbers["own"]) else 1.0
    tail = Weights({name: gradient * own if own != 1.0 else gradient for name, gradient in gradients.take().items()})
    return {"heads": Weights(packed("z", heads[slot], split.wire)), "tail": tail}, {"loss": finite(float(loss.detach()), backend)}


def front_backward(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """gradient: dl/dw_local of this front's rows, to be summed over the fronts."""
    return {"gradient": _local_gradient(backend, inputs)}, {}


def front_step(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """One optimiser step of the front by itself, in place; opt None: begins anew."""
    local, opt = stepped(backend, inputs["local"], _local_gradient(backend, inputs), inputs.get("opt"))
    return {"local": local, "opt": opt}, {}


def _local_gradient(backend: TensorBackend, inputs: dict[str, Any]) -> Weights:
    graph: Graph = inputs["graph"]
    cut = unpacked("z", inputs["cut"], backend, split_of(backend).wire)
    if cut.shape != graph.output.shape:
        raise OpError(f"the gradient of the cut has shape {tuple(cut.shape)}, the activations had {tuple(graph.output.shape)}")
    gradient = backward(graph, graph.output, cut)[1].take()
    gradient.update(inputs.get("tail") or {})
    return gradient


# -- the trunk -------------------------------------------------------------------------------


def split_init(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """The first weights, a function of the seed: local (blocks on the nodes) and trunk."""
    split, first = split_of(backend), backend.models.first_weights()
    copy = Weights({name: tensor.clone() for name, tensor in first.items()})
    local = Weights({name: tensor for name, tensor in copy.items() if name in split.local_names})
    return {"local": local, "trunk": Weights({name: tensor for name, tensor in copy.items() if name not in split.local_names})}, {}


def trunk_step(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """Forward and backward on the union of the rows: cut{slot} = dl/dz (B, Z); grads, which trunk_update finishes. Gives l, the mean over N.

    total: N, if the rows are one micro-batch of the step; then it gives their part of l. examples{slot}: a front's part of N; OpError if it is not true.
    """
    graph, labels = _union(backend, inputs, numbers)
    y = torch.cat(labels)
    total = int(numbers.get("total", len(y)))
    for slot, z in graph.inlets.items():
        if (counted := numbers.get(f"examples{slot}", len(z))) != len(z):
            raise OpError(f"slot {slot} counted {counted} rows for this step and sent {len(z)}")
    loss = backend.loss.mean(graph.output, y) * (len(y) / total)
    cuts, grads = backward(graph, loss)
    return {**_cuts(backend, cuts, total, bool(numbers["own"])), "grads": grads}, {"loss": finite(float(loss.detach()), backend)}


def trunk_forward(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """u_shaped: features{slot} (B, Z') of each front's rows; the graph stays here."""
    graph, wire = _union(backend, inputs, numbers)[0], split_of(backend).wire
    parts = torch.split(graph.output, [len(z) for z in graph.inlets.values()])
    features: dict[str, Any] = {f"features{slot}": Weights(packed("z", part, wire)) for slot, part in zip(graph.inlets, parts, strict=True)}
    return {**features, "graph": graph}, {}


def trunk_backward(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """u_shaped: cut{slot} and the trunk's grads, as of trunk_step, from heads{slot} = dl/dfeatures."""
    graph: Graph = inputs["graph"]
    heads = torch.cat([unpacked("z", inputs[f"heads{slot}"], backend, split_of(backend).wire) for slot in graph.inlets])
    if heads.shape != graph.output.shape:
        raise OpError(f"head gradients have shape {tuple(heads.shape)}, the features had {tuple(graph.output.shape)}")
    cuts, grads = backward(graph, graph.output, heads)
    return {**_cuts(backend, cuts, len(heads), bool(numbers["own"])), "grads": grads}, {}


def split_apply(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """The optimiser step, in place, on the fronts' weights, with their gradients summed by slot. trunk_update of the same step follows."""
    total = Weights({name: torch.zeros_like(tensor) for name, tensor in inputs["local"].items()})
    for slot in slots_of(inputs, "gradient"):
        _same_names(inputs[f"gradient{slot}"], total, slot)
        for name, gradient in inputs[f"gradient{slot}"].items():
            total[name].add_(gradient)
    local, opt = stepped(backend, inputs["local"], total, inputs.get("opt"), counts=False)
    return {"local": local, "opt": opt}, {}


def trunk_gradients(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """grads: the rest of the backward passes grads{index}, which it uses up, summed in this order."""
    first, *others = (inputs[name] for name in sorted(inputs) if name.startswith("grads"))
    gradients = first.take()
    for other in others:
        gradients = Weights({name: gradients[name] + gradient for name, gradient in other.take().items()})
    return {"grads": WeightGradients(gradients)}, {}


def trunk_update(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """trunk_gradients, and with them the trunk's optimiser step, in place."""
    gradients = trunk_gradients(backend, task, inputs, numbers)[0]["grads"].take()
    trunk, opt = stepped(backend, inputs["trunk"], gradients, inputs.get("opt"))
    return {"trunk": trunk, "opt": opt}, {}


def split_mean(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """local = sum(examples x local{slot}) / sum(examples), summed in float64 by slot."""
    slots = slots_of(inputs, "local")
    n = sum(float(numbers[f"examples{slot}"]) for slot in slots)
    like = inputs[f"local{slots[0]}"]
    mean = Weights({name: torch.zeros(tensor.shape, dtype=torch.float64) for name, tensor in like.items()})
    for slot in slots:
        _same_names(inputs[f"local{slot}"], like, slot)
        for name, tensor in inputs[f"local{slot}"].items():
            mean[name].add_(tensor, alpha=float(numbers[f"examples{slot}"]) / n)
    return {"local": Weights({name: tensor.to(like[name].dtype) for name, tensor in mean.items()})}, {}


def split_join(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights of the whole model, in its order. Without `copy` they share memory with the parts: for an op behind this one, or the result."""
    parts = {**inputs["local"], **inputs["trunk"]}
    whole = {name: parts[name] for name in backend.models.first_weights()}
    return {"weights": Weights({name: part.clone() for name, part in whole.items()} if numbers.get("copy") else whole)}, {}


# -- federated evaluation --------------------------------------------------------------------


def front_evaluate(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """Add the trunk's `features` of the last batch of held-out rows to `outputs`, in place, and give rows: z (B, Z) of batch number `batch`.

    After the last batch it gives no rows, but the part of all held-out rows (`core.evaluation_sums`).
    """
    rows, size, batch = backend.rows.held(backend.slot_of(task, numbers)), evaluation_batch(backend), int(numbers["batch"])
    outputs = inputs["outputs"] if batch else Weights()
    if batch:
        _, y = rows.take(slice((batch - 1) * size, batch * size))
        output = unpacked("z", inputs["features"], backend, "float32")
        if len(output) != len(y):
            raise OpError(f"outputs of {len(output)} rows came back for a batch of {len(y)}")
        output = _evaluated(backend, "tail", inputs["local"], output) if split_of(backend).u_shaped else output
        outputs[f"output{batch}"], outputs[f"loss{batch}"] = output.cpu(), backend.loss.total(output, y).cpu()
    if batch * size < len(rows):
        x, _ = rows.take(slice(batch * size, (batch + 1) * size))
        return {"rows": Weights({"z": _evaluated(backend, "front", inputs["local"], x)}), "outputs": outputs}, {}
    if not len(rows):
        return {"outputs": outputs}, {EXAMPLES: 0.0}
    whole = torch.cat([outputs[f"output{each}"] for each in range(1, batch + 1)])
    loss = sum(float(outputs[f"loss{each}"]) for each in range(1, batch + 1))
    return {"outputs": Weights()}, {**scores_of(backend, *rows.in_own_unit(whole)), "loss": loss / len(rows), EXAMPLES: float(len(rows))}


def trunk_evaluate(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """features: the trunk's outputs for a front's held-out `rows`."""
    return {"features": Weights({"z": _evaluated(backend, "trunk", inputs["trunk"], unpacked("z", inputs["rows"], backend, "float32"))})}, {}


def _evaluated(backend: TensorBackend, part: str, weights: Weights, value: Tensor) -> Tensor:
    split = split_of(backend)
    if part not in split.evaluating:
        split.evaluating[part] = evaluation_segment(backend, *split.ranges[part])
    module = split.evaluating[part]
    with torch.no_grad():
        return evaluated(module, leaves(backend, module, weights, grad=False), value)


# -- pieces ----------------------------------------------------------------------------------


def _union(backend: TensorBackend, inputs: dict[str, Any], numbers: Arguments) -> tuple[Graph, list[Tensor]]:
    """(the trunk's forward pass on all rows (N, Z) in the order of their slots, labels per slot: none if u_shaped)."""
    split = split_of(backend)
    slots = slots_of(inputs, "rows")
    rows = {slot: inputs[f"rows{slot}"] for slot in slots}
    parts = {slot: unpacked("z", value, backend, split.wire, aligned=False).detach().requires_grad_(not split.frozen) for slot, value in rows.items()}
    labels = [] if split.u_shaped else [_labels(backend, slot, value, len(parts[slot])) for slot, value in rows.items()]
    backend.models.seed_draws("trunk", int(numbers["step"]), *(slots[:1] if "total" in numbers else ()))
    graph = forward(backend, split.trunk, leaves(backend, split.trunk, inputs["trunk"]), torch.cat(list(parts.values())))
    graph.inlets = {} if split.frozen else parts
    return graph, labels


def _labels(backend: TensorBackend, slot: int, rows: dict[str, Tensor], count: int) -> Tensor:
    """(B,) of the rows that a slot sent."""
    if "labels" not in rows:
        raise OpError(
            f"slot {slot} sent activations without labels, which the trunk needs; if labels are to stay on the nodes, set method.u_shaped: true"
        )
    y = rows["labels"].to(backend.device, backend.dtype if backend.job.regression else torch.int64)
    if len(y) != count:
        raise OpError(f"slot {slot} sent {len(y)} labels for {count} rows")
    if not backend.job.regression and len(y) and not 0 <= int(y.min()) <= int(y.max()) < backend.models.spec.classes:
        wrong = int(y.max()) if int(y.max()) >= backend.models.spec.classes else int(y.min())
        raise OpError(f"slot {slot} sent label {wrong}, the model has {backend.models.spec.classes} outputs")
    return y


def _cuts(backend: TensorBackend, gradients: dict[int, Tensor], total: int, own: bool) -> dict[str, Weights]:
    """cut{slot} from dl/dz (B, Z) by slot; own: scaled by total / B, to the gradient of the slot's own mean."""
    wire = split_of(backend).wire
    return {f"cut{slot}": Weights(packed("z", part * (total / len(part)) if own else part, wire)) for slot, part in gradients.items()}


def _same_names(part: Weights, like: Weights, slot: int) -> None:
    if set(part) != set(like) or any(part[name].shape != like[name].shape for name in like):
        raise OpError(f"slot {slot} sent other tensors than the front has: {', '.join(sorted(set(part) ^ set(like))[:3]) or 'shapes differ'}")
