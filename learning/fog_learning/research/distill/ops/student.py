"""Ops of a node that learns from a consensus (fog_learning.research.distill.ops.consensus) and from its own rows.

A node's state is its model's tensors. Per label it has two more: TOLD, its newest update, and TOLD_FOR, the turn that this was made for.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import prod
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import one_hot

from fog_common.errors import OpError
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import Weights, as_arrays
from fog_learning.data.random_streams import stream
from fog_learning.research.distill.ops.consensus import OUTPUTS, TURN, checked, others_mean, turn_of
from fog_learning.strategies.fedavg import on_grid
from fog_learning.training.backends.row_sources import Examples
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.batch_size import evaluation_batch
from fog_learning.training.local_loop import descend

TOLD: Final = "#told"
TOLD_FOR: Final = "#told_for"


def digest(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """own: the node's model once it has learned from the consensus `weights`. Input `own`: its state; absent: the first weights.

    rows: public rows of a turn, on which it takes `digest_steps` steps; 0: the consensus is per label, and the model stays as it is.
    """
    slot, rows, consensus = backend.slot_of(task, numbers), int(numbers["rows"]), as_arrays(inputs["weights"])
    module, turn = backend.models.training(), turn_of(consensus)
    backend.models.load(module, {name: tensor for name, tensor in (inputs.get("own") or {}).items() if name not in (TOLD, TOLD_FOR)})
    if rows and turn:
        chosen = public_rows(backend, turn, rows)
        _check(backend, consensus, len(chosen))
        x, targets = backend.rows.public().scaled(chosen)[0], inputs["weights"][OUTPUTS]
        size, steps = min(backend.job.train.batch_size, len(x)), int(numbers["digest_steps"])
        random = stream("digest", backend.job.seed, slot, turn)
        order = np.concatenate([random.permutation(len(x)) for _ in range(-(-steps * size // len(x)))])[: steps * size]
        backend.models.seed_draws("digest", slot, turn)
        batches = ((x[at].to(backend.device), targets[at].to(backend.device)) for at in torch.from_numpy(order).split(size))
        descend(backend, module, batches, backend.job.train.lr)
    return {"own": backend.models.weights_of(module)}, {}


def revisit(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """`steps` steps from `model` on the slot's rows, with batches as of `train`. weights: the update for the turn after the consensus `weights`;
    own: the new state. Gives the slot's number of rows, and the mean loss of the batches.

    rows: as of `digest`. With 0 the loss adds `gamma` times the cross entropy against the others' mean output for a row's label; the input `own`,
    the state before, has the node's own part of the consensus.
    """
    slot, rows, steps = backend.slot_of(task, numbers), int(numbers["rows"]), int(numbers["steps"])
    consensus, classes, size = as_arrays(inputs["weights"]), backend.models.spec.classes, evaluation_batch(backend)
    module, turn, targets = backend.models.training(), turn_of(consensus), None
    backend.models.load(module, inputs["model"])
    if turn and not rows and (gamma := float(numbers["gamma"])):
        _check(backend, consensus, classes)
        own = as_arrays(inputs.get("own") or {})
        others = others_mean(consensus, slot, own[TOLD] if own.get(TOLD_FOR) == turn else None)
        targets = torch.from_numpy(np.eye(classes) + gamma * others).to(backend.device, backend.dtype)
    first = (int(numbers["round"]) - 1) * steps
    backend.models.seed_draws("module", slot, first)
    batches = backend.batches.over(slot, range(first, first + steps), prod(backend.models.spec.input_shape))
    loss = descend(backend, module, ((x, y if targets is None else targets[y]) for x, y in batches), backend.job.train.lr)
    state, examples = backend.models.weights_of(module), backend.rows.train(slot)
    if rows:
        chunks = _chunks(module, backend.rows.public(), public_rows(backend, turn + 1, rows), size, backend.job.regression)
        outputs = torch.cat([part for part, _ in chunks])
    else:
        outputs = _label_means(module, examples, classes, size)
    if not bool(outputs.isfinite().all()):
        raise OpError(f"training diverged: the outputs are not finite after {steps} steps; lower train.lr ({backend.job.train.lr:g})")
    update = Weights({OUTPUTS: outputs.to("cpu", backend.dtype)})
    on_grid(as_arrays(update))
    if not rows:
        state |= {TOLD: update[OUTPUTS], TOLD_FOR: torch.tensor(turn + 1)}
    return {"weights": update, "own": state}, {"examples": float(len(examples)), "loss": loss, "steps": float(steps)}


def try_revisit(backend: TensorBackend, slot: int) -> None:
    """One step, whose state must fit into a Save."""
    inputs = {"model": backend.models.first_weights(), "weights": Weights({TURN: torch.tensor(0)})}
    backend.encode(revisit(backend, "", inputs, {"slot": slot, "round": 1, "steps": 1, "rows": 2 if backend.job.data.public else 0})[0]["own"])


def public_rows(backend: TensorBackend, turn: int, rows: int) -> Tensor:
    """int64: the public rows of a turn, the same on every node."""
    return torch.from_numpy(stream("public rows", backend.job.seed, turn).permutation(len(backend.rows.public()))[:rows])


def _check(backend: TensorBackend, consensus: dict[str, Any], rows: int) -> None:
    try:
        checked(consensus.get(OUTPUTS), (rows, backend.models.spec.classes), np.dtype(backend.job.train.dtype), backend.job.regression)
    except OpError as error:
        raise OpError(f"the consensus of turn {int(consensus[TURN])} was refused: {error}") from None


def _chunks(module: nn.Module, rows: Examples, chosen: Tensor, size: int, regression: bool = False) -> Iterator[tuple[Tensor, Tensor]]:
    """(distributions or predictions (B, outputs), labels (B,)) of the chosen rows in batches of `size`, in evaluation mode; in host memory."""
    module.eval()
    for part in chosen.split(size):
        x, y = rows.take(part)
        with torch.no_grad():
            outputs = module(x).double()
        yield (outputs.reshape(len(x), -1) if regression else outputs.softmax(1)).cpu(), y.cpu()


def _label_means(module: nn.Module, rows: Examples, classes: int, size: int) -> Tensor:
    """float64 (labels, classes); zeros for a label without rows."""
    every = torch.arange(len(rows))
    sums = sum(one_hot(y, classes).double().t() @ outputs for outputs, y in _chunks(module, rows, every, size))
    return sums / rows.y.bincount(minlength=classes).clamp(min=1)[:, None]
