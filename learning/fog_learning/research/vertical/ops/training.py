"""Ops of one model over several sources that see the same examples (rows: `op_table.py`).

The first blocks stand once per source (`branch`), their features are joined, and the other blocks stand once, in one or several segments.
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
from fog_learning.models.build import build
from fog_learning.models.joint import Junction, branch_module, joined, outlined
from fog_learning.models.layers import Shape
from fog_learning.models.sources import JointSpec, check_ours
from fog_learning.models.spec import Block, ModelSpec
from fog_learning.research.segments import (
    Graph,
    WeightGradients,
    backward,
    evaluated,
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
from fog_learning.research.vertical.settings import JointSettings, cut
from fog_learning.training.backends.row_sources import as_sent
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.batch_size import evaluation_batch
from fog_learning.training.optimizers import state_of
from fog_learning.validation.job_reader import resolve_method

COLUMNS: Final = "junction.columns."
"""Prefix of the junction layer's columns of a slot."""
TARGET_SCALE: Final = "target_scale"
"""Beside the scaled targets of a regression that is evaluated on the sources: their shift and divisor, stacked."""


@dataclass(slots=True)
class Joint:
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


_joints: WeakKeyDictionary[TensorBackend, Joint] = WeakKeyDictionary()


def joint_of(backend: TensorBackend) -> Joint:
    """ConfigError if the model cannot be divided there."""
    if backend not in _joints:
        _joints[backend] = _divided(backend)
    return _joints[backend]


def _divided(backend: TensorBackend) -> Joint:
    plan = resolve_method(backend.job)[1]
    assert isinstance(plan, JointSettings)
    spec = backend.models.spec
    check_ours(spec)
    spec = _outlined(spec) if spec.factory else spec
    bounds = (*cut(plan, spec.block_names), len(spec.block_names))
    branches = tuple(backend.models.branch(slot, bounds[0]) for slot in range(backend.roster_size))
    joint = JointSpec(branches, spec, bounds[0], junction=bool(plan.init)).outlined(_outlined)
    joint.check(plan.init)
    return Joint(plan.wire, bounds, plan.init, joint)


def _outlined(spec: ModelSpec) -> ModelSpec:
    return outlined(spec, build(spec))


def result_shapes(backend: TensorBackend) -> dict[str, Shape]:
    """Names and shapes of the tensors that `joint_whole` gives."""
    joint = _divided(backend)  # not kept: the preflight may have fewer columns or slots than the job
    if not joint.spec.whole.factory:
        return joint.spec.parameter_shapes()
    return {name: tuple(tensor.shape) for name, tensor in _custom_tensors(backend, joint).items()}


def _custom_tensors(backend: TensorBackend, joint: Joint) -> dict[str, Tensor]:
    """All tensors of the model, buffers included, by their names in the result. Only those that are not trained have their true values."""
    parts = [(f"branches.{slot}.", _branch(backend, joint, slot, False)) for slot in range(len(joint.spec.branches))]
    parts += [("", _segment(backend, joint, number, False)) for number in range(len(joint.bounds) - 1)]
    return {prefix + name: tensor for prefix, module in parts for name, tensor in module.state_dict().items()}


def branch_of(backend: TensorBackend, slot: int, training: bool = True) -> nn.Module:
    """The blocks of a source. training False: for `evaluated`."""
    return _branch(backend, joint_of(backend), slot, training)


def segment_of(backend: TensorBackend, number: int, training: bool = True) -> nn.Module:
    """A segment behind the branches, from 0. The first one takes the features of all sources, and joins them. training: as of `branch_of`."""
    return _segment(backend, joint_of(backend), number, training)


def _branch(backend: TensorBackend, joint: Joint, slot: int, training: bool) -> nn.Module:
    spec = joint.spec.branches[slot]
    key = (spec.input_shape, spec.blocks, training or not spec.factory)
    if key not in joint.branches:
        joint.branches[key] = branch_module(spec, backend.job.seed, backend.dtype, training).to(backend.device).train()
        keep_untrained(backend, joint.branches[key])
    return joint.branches[key]


def _segment(backend: TensorBackend, joint: Joint, number: int, training: bool) -> nn.Module:
    key = (number, training or not joint.spec.whole.factory)
    if key not in joint.segments:
        first, last = joint.bounds[number : number + 2]
        if number:
            module = build(joint.spec.whole, first, last, backend.job.seed, backend.dtype, training)
        else:
            module = joined(joint.spec, last - first, backend.job.seed, backend.dtype, training)
            if joint.init:
                _set_columns(module.get_submodule("junction"), joint.init, backend.job.seed)
        joint.segments[key] = module.to(backend.device).train()
        keep_untrained(backend, module)
    return joint.segments[key]


def _set_columns(junction: nn.Module, init: str, seed: int) -> None:
    """average: the mean of the features, first: those of the first source, random: as any fully connected layer."""
    assert isinstance(junction, Junction)
    size, widths = len(junction.bias), {slot: columns.shape[1] for slot, columns in junction.columns.items()}
    bound, draws = 1 / sqrt(sum(widths.values())), stream("weights", seed, "junction")
    with torch.no_grad():
        for place, (slot, width) in enumerate(widths.items()):
            if init == "random":
                junction.columns[slot].copy_(torch.from_numpy(draws.uniform(-bound, bound, (size, width))))
            elif init == "average" or not place:
                junction.columns[slot].fill_diagonal_(1 / len(widths) if init == "average" else 1.0)
        if init == "random":
            junction.bias.copy_(torch.from_numpy(draws.uniform(-bound, bound, size)))


# -- the sources -----------------------------------------------------------------------------


def branch_init(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: the first ones of the branch. rows: ids (R,) of the slot's examples, ascending, and with labels = 1 their labels (R,)."""
    slot = backend.slot_of(task, numbers)
    rows = _rows(backend, slot) if numbers.get("labels", 1) else Weights({"ids": backend.rows.ids(slot)})
    return {"weights": _first(backend, branch_of(backend, slot)), "rows": rows}, {}


def _rows(backend: TensorBackend, slot: int) -> Weights:
    ids = backend.rows.ids(slot)
    index, _ = backend.rows.find(slot, ids.numpy())
    rows = backend.rows.train(slot)
    y = rows.scaled(torch.from_numpy(index))[1]
    scale = {TARGET_SCALE: torch.stack(rows.targets)} if rows.targets is not None and backend.job.evaluation.where == "federated" else {}
    return Weights({"ids": ids, "labels": as_sent(y, backend.models.spec.classes), **scale})


def try_branch(backend: TensorBackend, slot: int) -> None:
    """Forward and backward of the branch, with a gradient of zeros."""
    joint = joint_of(backend)
    weights = _first(backend, branch_of(backend, slot))
    outputs = branch_forward(backend, "", {"weights": weights}, {"slot": slot, "step": 1})[0]
    backend.encode(outputs["features"])
    gradient = Weights(packed("z", torch.zeros_like(outputs["graph"].output), joint.wire))
    segment_step(backend, "", {"weights": weights, "graph": outputs["graph"], "gradient": gradient}, {})


def branch_forward(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """features: z (B, Z) of the batch of `step` (from 1) in the slot's view; a row that it lacks is 0. ids: (R,) of the job's examples, if
    this slot has others."""
    joint, slot, step = joint_of(backend), backend.slot_of(task, numbers), int(numbers["step"])
    ids = inputs.get("ids")
    x, _, there = backend.batches.shared(slot, step - 1, ids and ids["ids"])
    backend.models.seed_draws("branch", slot, step)
    parameters = leaves(backend, branch_of(backend, slot), inputs["weights"])
    z = forward(backend, branch_of(backend, slot), parameters, x).output
    if not bool(there.all()):
        z = z * there.reshape(-1, *(1,) * (z.dim() - 1))
    return {"features": Weights(packed("z", z, joint.wire)), "graph": Graph(z, parameters)}, {}


def branch_held(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """features: z (H, Z) of the examples `ids` (H,), by which the model is evaluated; 0 for an example that the slot lacks."""
    slot, joint, ids = backend.slot_of(task, numbers), joint_of(backend), inputs["ids"]["ids"]
    index, there = backend.rows.find(slot, ids.numpy())
    rows = backend.rows.train(slot)
    z = torch.zeros(len(ids), *joint.spec.features[slot], dtype=backend.dtype, device=backend.device)
    places, size = torch.from_numpy(there).nonzero().flatten(), evaluation_batch(backend)
    with torch.no_grad():
        for part in (slice(first, first + size) for first in range(0, len(index), size)):
            x, _ = rows.take(torch.from_numpy(index[part]))
            z[places[part]] = evaluated(branch_of(backend, slot, training=False), inputs["weights"], x)
    return {"features": Weights(packed("z", z, joint.wire))}, {}


# -- the segments behind them -----------------------------------------------------------------


def segment_init(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: the first ones of segment `segment`."""
    return {"weights": _first(backend, segment_of(backend, int(numbers["segment"])))}, {}


def align(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """ids: (R,), ascending, of all examples whose label is known; rows: the same with their labels (R,). own = 1: the labels are those of this
    node's data, otherwise those that the sources sent. Gives same{slot} = 1 for a slot that has these examples and no others. OpError if two
    sources label an example differently, or one shares no example with the others. holdout: this fraction of them is left out, and goes as `held`
    and `held_ids`."""
    slots = slots_of(inputs, "rows")
    sent = {slot: inputs[f"rows{slot}"] for slot in slots}
    known = [_rows(backend, 0)] if numbers.get("own") else [rows for rows in sent.values() if "labels" in rows]
    ids, labels = (torch.cat([rows[name] for rows in known]) for name in ("ids", "labels"))
    every, place = torch.unique(ids, return_inverse=True)
    chosen = torch.empty(len(every), *labels.shape[1:], dtype=labels.dtype)
    chosen[place] = labels
    unlike = (chosen[place] != labels).reshape(len(labels), -1).any(1)
    if bool(unlike.any()):
        first = int(ids[int(unlike.nonzero()[0])])
        raise OpError(f"{int(unlike.sum())} examples have other labels on one source than on another; the first has id {first}")
    shared = {slot: torch.isin(every, rows["ids"]) for slot, rows in sent.items()}
    times = torch.stack(list(shared.values())).sum(0) + int(bool(numbers.get("own")))
    for slot, has in shared.items():
        if not bool(has.any()) or (len(slots) > 1 and int(times[has].max()) < 2):
            raise OpError(f"the source of slot {slot} has no example in common with any other; are the ids those of the same events?")
    share = float(numbers.get("holdout", 0.0))
    if not share:
        same = {f"same{slot}": float(bool(has.all()) and len(sent[slot]["ids"]) == len(every)) for slot, has in shared.items()}
        return _listed("rows", "ids", every, chosen), same
    shuffled = torch.from_numpy(stream("holdout", backend.job.seed).permutation(len(every)))
    count = min(len(every) - 1, max(1, round(share * len(every))))
    held, rest = shuffled[:count].sort().values, shuffled[count:].sort().values
    outputs = {**_listed("held", "held_ids", every[held], chosen[held]), **_listed("rows", "ids", every[rest], chosen[rest])}
    if TARGET_SCALE in known[0]:
        outputs["held"][TARGET_SCALE] = known[0][TARGET_SCALE]
    return outputs, {}


def _listed(both: str, alone: str, ids: Tensor, labels: Tensor) -> dict[str, Any]:
    """Examples with their labels for the junction, and their ids alone for the sources."""
    return {both: Weights({"ids": ids, "labels": labels}), alone: Weights({"ids": ids})}


def segment_forward(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """features: (B, Z) of the next segment, with the labels that came or, in the first segment, those of `rows`. Gives examples = B."""
    graph = _forward(backend, inputs, numbers)
    y = _labels(backend, inputs, int(numbers["step"]))
    features = Weights({**packed("z", graph.output, joint_of(backend).wire), "labels": y})
    return {"features": features, "graph": graph}, {"examples": float(len(y))}


def segment_loss(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """A step of the last segment: weights and opt, in place, and gradient{slot}: dl/dz (B, Z) of what came in. Gives l, the mean over the
    examples = B. With defer = 1 it gives grads in the place of weights and opt, and segment_update ends the step."""
    graph = _forward(backend, inputs, numbers)
    y = _labels(backend, inputs, int(numbers["step"])).to(backend.device, backend.dtype if backend.job.regression else torch.int64)
    loss = backend.loss.mean(graph.output, y)
    return _step(backend, graph, loss, None, inputs, numbers), {"loss": finite(float(loss.detach()), backend), "examples": float(len(y))}


def segment_step(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """The backward pass of `graph` from `gradient` = dl/dz of what it gave, and one optimiser step: as segment_loss. Of a branch, too."""
    graph: Graph = inputs["graph"]
    gradient = unpacked("z", inputs["gradient"], backend, joint_of(backend).wire)
    if gradient.shape != graph.output.shape:
        raise OpError(f"the gradient of the cut has shape {tuple(gradient.shape)}, the features had {tuple(graph.output.shape)}")
    return _step(backend, graph, graph.output, gradient, inputs, numbers), {}


def segment_update(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """The rest of the backward pass that gave `grads`, and one optimiser step: weights and opt, in place."""
    weights, opt = stepped(backend, inputs["weights"], inputs["grads"].take(), inputs.get("opt"))
    return {"weights": weights, "opt": opt}, {}


def resize_junction(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """The junction layer for other sources, in place: with add{slot} = 1 the columns of a source that begins anew are 0, and so is their optimiser
    state; with drop{slot} = 1 those of a source that is gone are removed. Neither changes an output of the other sources."""
    weights, opt = inputs["weights"].own(), state_of(inputs.get("opt"))
    for slot in (*slots_of(numbers, "add"), *slots_of(numbers, "drop")):
        name = f"{COLUMNS}{slot}"
        for key in [key for key in opt if key.endswith(f"/{name}")]:
            del opt[key]  # as before the first step
        weights.pop(name, None)
    if joint_of(backend).init:
        own = dict(segment_of(backend, 0).named_parameters())
        weights.update({name: torch.zeros_like(own[name], device="cpu") for slot in slots_of(numbers, "add") if (name := f"{COLUMNS}{slot}") in own})
    return {"weights": weights, "opt": opt}, {}


def _forward(backend: TensorBackend, inputs: dict[str, Any], numbers: Arguments) -> Graph:
    number = int(numbers["segment"])
    module, slots = segment_of(backend, number), slots_of(inputs, "features")
    z = {slot: unpacked("z", inputs[f"features{slot}"], backend, joint_of(backend).wire).requires_grad_() for slot in slots}
    if len({len(part) for part in z.values()}) > 1:
        raise OpError(f"the sources sent batches of {sorted({len(part) for part in z.values()})} rows for one step")
    dropped = [name for name, _ in module.named_parameters() if name.startswith(COLUMNS) and name not in inputs["weights"]]
    parameters = leaves(backend, module, inputs["weights"], without=dropped)
    backend.models.seed_draws("segment", number, int(numbers["step"]))
    graph = forward(backend, module, parameters, z if number == 0 else z[0])
    graph.inlets = z
    return graph


def _step(
    backend: TensorBackend, graph: Graph, output: Tensor, gradient: Tensor | None, inputs: dict[str, Any], numbers: Arguments
) -> dict[str, Any]:
    """Columns of absent sources have a gradient of 0, as if their features had been 0."""
    defer, wire = bool(numbers.get("defer")), joint_of(backend).wire
    gradients, grads = backward(graph, output, gradient, halve=defer) if output.requires_grad else ({}, WeightGradients())  # a frozen branch
    cuts = {f"gradient{slot}": Weights(packed("z", part, wire)) for slot, part in gradients.items()}
    return {**cuts, **({"grads": grads} if defer else segment_update(backend, "", {**inputs, "grads": grads}, {})[0])}


def _labels(backend: TensorBackend, inputs: dict[str, Any], step: int) -> Tensor:
    """Labels (B,) of the step's batch: those that came with the features, or those of `rows`."""
    rows = inputs.get("rows")
    if rows is None:
        labels: Tensor = inputs["features0"]["labels"]
        return labels
    return rows["labels"][torch.from_numpy(backend.batches.shared_places(step - 1, len(rows["ids"])))]


# -- the whole model ---------------------------------------------------------------------------


def joint_whole(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: the whole model, from branch{slot} and segment{number}. What is missing is 0: the branch of a source that has never taken part, the
    columns of one that was forgotten."""
    there = {f"branches.{slot}.{name}": tensor for slot in slots_of(inputs, "branch") for name, tensor in inputs[f"branch{slot}"].items()}
    for number in slots_of(inputs, "segment"):
        there |= inputs[f"segment{number}"]
    zeros = partial(torch.zeros, dtype=backend.dtype)
    joint = joint_of(backend)
    if joint.spec.whole.factory:  # what is not trained never travels
        tensors, untrained = _custom_tensors(backend, joint), backend.models.untrained
        there |= {name: tensor.cpu() for name, tensor in tensors.items() if re.sub(r"^branches\.\d+\.", "", name) in untrained}
        shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
    else:
        shapes = joint.spec.parameter_shapes()
    return {"weights": Weights({name: there[name].clone() if name in there else zeros(shape) for name, shape in shapes.items()})}, {}


def _first(backend: TensorBackend, module: nn.Module) -> Weights:
    """First values of a module's trained parameters: those of the job's model, where it has them in this shape."""
    given, own = backend.models.first_weights(), trained(backend, module)
    fits = {name for name, tensor in own.items() if name in given and given[name].shape == tensor.shape}
    return Weights({name: (given[name] if name in fits else tensor).detach().to("cpu", copy=True) for name, tensor in own.items()})
