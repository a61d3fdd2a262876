"""The ops of a node in federated distillation, in which nodes exchange model outputs instead of weights.

The ops get the consensus as `weights`. A node's state, `own`, is its model's tensors. With outputs per label it has two
more: LAST_UPDATE is the node's newest update, and LAST_UPDATE_ROUND the round of the consensus for which that was made.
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
from fog_learning.methods.distill.ops.consensus import (
    CONSENSUS_ROUND,
    OUTPUTS,
    consensus_round_of,
    mean_of_other_nodes,
    validate_outputs,
)
from fog_learning.strategies.fedavg import round_to_grid
from fog_learning.training.backends.row_sources import Examples
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.batch_size import evaluation_batch_size
from fog_learning.training.local_loop import run_optimizer_steps

LAST_UPDATE: Final = "#told"
LAST_UPDATE_ROUND: Final = "#told_for"


def digest(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Train the node's model on the consensus, and return the result as `own`.

    The input `own` is the node's state. Without it the model starts from the initial weights. The op takes
    `digest_steps` steps on the round's `rows` public examples. If `rows` is 0, the consensus is per label and the model
    stays as it is.
    """
    slot = backend.slot_of(task, params)
    public_row_count = int(params["rows"])
    consensus = as_arrays(inputs["weights"])
    module = backend.models.training_module()
    consensus_round = consensus_round_of(consensus)
    state = inputs.get("own") or {}
    model_tensors = {name: tensor for name, tensor in state.items() if name not in (LAST_UPDATE, LAST_UPDATE_ROUND)}
    backend.models.load(module, model_tensors)
    if public_row_count and consensus_round:
        row_indices = public_row_indices(backend, consensus_round, public_row_count)
        _check_consensus(backend, consensus, len(row_indices))
        x = backend.rows.public().scaled_batch(row_indices)[0]  # the normalised inputs, without their labels
        targets = inputs["weights"][OUTPUTS]
        batch_size = min(backend.job.train.batch_size, len(x))
        steps = int(params["digest_steps"])
        rng = stream("digest", backend.job.seed, slot, consensus_round)
        example_count = steps * batch_size
        epochs = -(-example_count // len(x))  # rounded up
        order = np.concatenate([rng.permutation(len(x)) for _ in range(epochs)])[:example_count]
        backend.models.seed_module_rng("digest", slot, consensus_round)
        batches = (
            (x[batch_indices].to(backend.device), targets[batch_indices].to(backend.device))
            for batch_indices in torch.from_numpy(order).split(batch_size)
        )
        run_optimizer_steps(backend, module, batches, backend.job.train.lr)
    return {"own": backend.models.weights_of(module)}, {}


def revisit(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Take `steps` steps from `model` on the slot's data, in the same batches as the op `train`.

    The output `weights` is the update for the next consensus, and `own` is the new state. The op reports the slot's
    number of rows and the mean loss of the batches.

    `rows` means the same as in `digest`. If it is 0, the loss adds `gamma` times the cross entropy against the other
    nodes' mean output for a row's label. The input `own` then supplies this node's part of the consensus.
    """
    slot = backend.slot_of(task, params)
    public_row_count = int(params["rows"])
    steps = int(params["steps"])
    consensus = as_arrays(inputs["weights"])
    classes = backend.models.spec.classes
    batch_size = evaluation_batch_size(backend)
    module = backend.models.training_module()
    consensus_round = consensus_round_of(consensus)
    targets = None
    backend.models.load(module, inputs["model"])
    has_label_consensus = consensus_round and not public_row_count
    gamma = float(params["gamma"]) if has_label_consensus else 0.0
    if gamma:
        _check_consensus(backend, consensus, classes)
        previous_state = as_arrays(inputs.get("own") or {})
        # The stored round is an array with a single value, so it can be compared with an int.
        has_update_for_round = previous_state.get(LAST_UPDATE_ROUND) == consensus_round
        own_update = previous_state[LAST_UPDATE] if has_update_for_round else None
        others_outputs = mean_of_other_nodes(consensus, slot, own_update)
        # The soft target for each label. The cross entropy against it is the sum of the two terms of the loss.
        targets = torch.from_numpy(np.eye(classes) + gamma * others_outputs).to(backend.device, backend.dtype)
    first_step = (int(params["round"]) - 1) * steps
    backend.models.seed_module_rng("module", slot, first_step)
    batches = backend.batches.iter_batches(  # the last argument is the number of values in one row
        slot, range(first_step, first_step + steps), prod(backend.models.spec.input_shape)
    )
    loss = run_optimizer_steps(
        backend, module, ((x, y if targets is None else targets[y]) for x, y in batches), backend.job.train.lr
    )
    state = backend.models.weights_of(module)
    examples = backend.rows.train(slot)
    if public_row_count:
        predictions = _predict_in_batches(
            module,
            backend.rows.public(),
            public_row_indices(backend, consensus_round + 1, public_row_count),
            batch_size,
            backend.job.regression,
        )
        outputs = torch.cat([batch_outputs for batch_outputs, _ in predictions])
    else:
        outputs = _label_means(module, examples, classes, batch_size)
    if not bool(outputs.isfinite().all()):
        raise OpError(
            f"training diverged: the outputs are not finite after {steps} steps; "
            f"lower train.lr ({backend.job.train.lr:g})"
        )
    update = Weights({OUTPUTS: outputs.to("cpu", backend.dtype)})
    round_to_grid(as_arrays(update))  # to multiples of 2^-32, so that the server's sum is exact in any order
    if not public_row_count:
        state |= {LAST_UPDATE: update[OUTPUTS], LAST_UPDATE_ROUND: torch.tensor(consensus_round + 1)}
    return {"weights": update, "own": state}, {"examples": float(len(examples)), "loss": loss, "steps": float(steps)}


def try_revisit(backend: TensorBackend, slot: int) -> None:
    """Dry-run one step, and check that the state can be encoded for a checkpoint."""
    inputs = {"model": backend.models.initial_weights(), "weights": Weights({CONSENSUS_ROUND: torch.tensor(0)})}
    public_row_count = 2 if backend.job.data.public else 0
    outputs, _ = revisit(backend, "", inputs, {"slot": slot, "round": 1, "steps": 1, "rows": public_row_count})
    backend.encode(outputs["own"])


def public_row_indices(backend: TensorBackend, consensus_round: int, rows: int) -> Tensor:
    """Return the int64 indices of a round's public examples, which are the same on every node."""
    rng = stream("public rows", backend.job.seed, consensus_round)
    return torch.from_numpy(rng.permutation(len(backend.rows.public()))[:rows])


def _check_consensus(backend: TensorBackend, consensus: dict[str, Any], rows: int) -> None:
    """Raise OpError unless the consensus holds `rows` valid outputs. The message calls its round a "turn"."""
    try:
        validate_outputs(
            consensus.get(OUTPUTS),
            (rows, backend.models.spec.classes),
            np.dtype(backend.job.train.dtype),
            backend.job.regression,
        )
    except OpError as error:
        raise OpError(f"the consensus of turn {int(consensus[CONSENSUS_ROUND])} was refused: {error}") from None


def _predict_in_batches(
    module: nn.Module, rows: Examples, row_indices: Tensor, batch_size: int, regression: bool = False
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the outputs (B, outputs) and labels (B,) of the chosen rows, batch by batch and on the CPU.

    The model runs in evaluation mode. Its outputs are distributions, or predictions in a regression.
    """
    module.eval()
    for batch_indices in row_indices.split(batch_size):
        x, y = rows.take(batch_indices)
        with torch.no_grad():
            outputs = module(x).double()
        yield (outputs.reshape(len(x), -1) if regression else outputs.softmax(1)).cpu(), y.cpu()


def _label_means(module: nn.Module, rows: Examples, classes: int, batch_size: int) -> Tensor:
    """Return the mean output for each label as float64 (labels, classes), with zeros for a label without rows."""
    all_indices = torch.arange(len(rows))
    sums = sum(
        one_hot(y, classes).double().t() @ outputs
        for outputs, y in _predict_in_batches(module, rows, all_indices, batch_size)
    )
    return sums / rows.y.bincount(minlength=classes).clamp(min=1)[:, None]
