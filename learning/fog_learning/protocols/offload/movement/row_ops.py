"""Distribute a trainer's arriving training rows, and train on its own rows and those that it is sent.

These are the trainer's ops in network-aware learning (Tu et al. 2020).

Each round has several intervals, which are counted from 1 over the whole job. A row that arrives in interval t is
processed in t, or discarded, or sent to another trainer, which processes it from t+1 on. The ops exchange these values:

- `flows` is one slot's part of the plan for where rows go. It holds the receivers' slots in `to` (int64), the fraction
  of the arriving rows for each in `sent` (float64), and the fraction to discard in `discarded` (a float64 scalar).
- `kept` describes the rows that stay. It holds the index `row` and the `interval` of each (int64).
- A transfer holds the rows for one receiver, as inputs `x` and targets `y` (`fog_learning.training.packed_rows`), and
  the `interval` of each (int64).
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from fog_common.errors import OpError
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import Weights
from fog_learning.data.random_streams import stream
from fog_learning.data.splits.arrivals import arriving_rows
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.local_loop import run_optimizer_steps
from fog_learning.training.optimizers import prepare_optimizer_state
from fog_learning.training.packed_rows import pack_rows, unpack_rows, validate_received_rows

TRANSFER_PREFIX = "from"
"""The prefix of the names of the inputs that hold transfers."""


def receive_rows(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Distribute by `flows` the rows that arrive at a slot in the intervals `first` to `last`.

    Without `flows`, all rows stay. With it, a row still stays if it arrives in the first `stay` intervals, if its
    receiver is missing from `reach` (the reachable slots, separated by commas), or if the input
    `may_move(sender, receiver)` forbids the move. Sending is refused unless the job sets `privacy.share_samples`.

    The outputs are `kept`, and a transfer `to{slot}` for each slot that gets rows. The metrics are `arrived`, `kept`,
    `discarded`, `rows{slot}` for each receiver, `row_bytes` and `known`. The last is the number of rows in the node's
    files, which the caller passes back in next time.
    """
    slot = backend.slot_of(task, params)
    first = int(params["first"])
    last = int(params["last"])
    arrive = backend.job.data.arrive
    if arrive is None:
        raise OpError("no rows arrive during this job: it does not set data.arrive")
    if arrive.rate == "live":  # rows really arrive, by being added to the node's files
        backend.rows.for_slot(slot).refresh()
    rows = backend.rows.train(slot)
    known_rows = int(params.get("known", 0))
    if arrive.rate == "live":
        row_indices = np.arange(min(known_rows, len(rows)), len(rows))
        row_intervals = first + np.arange(len(row_indices)) * (last + 1 - first) // max(1, len(row_indices))
    else:
        row_indices, row_intervals = arriving_rows(len(rows), arrive, backend.job.seed, slot, first, last)
    # A destination is 0 for a row that stays, then counts the receivers from 1, and last comes discarding.
    destinations = np.zeros(len(row_indices), np.int64)
    receivers: list[int] = []
    if "flows" in inputs:
        flows = inputs["flows"]
        receivers = flows["to"].tolist()
        destinations = _assign_destinations(len(row_indices), [*flows["sent"].tolist(), float(flows["discarded"])])
        destinations[row_intervals < first + int(params.get("stay", 0))] = 0
        if "reach" in params:
            reachable_slots = str(params["reach"]).split(",")
            out_of_reach = [
                destination for destination, receiver in enumerate(receivers, 1) if str(receiver) not in reachable_slots
            ]
            destinations[np.isin(destinations, out_of_reach)] = 0
        if "may_move" in inputs:
            without_consent = [
                destination
                for destination, receiver in enumerate(receivers, 1)
                if not inputs["may_move"](slot, receiver)
            ]
            destinations[np.isin(destinations, without_consent)] = 0
    stays = destinations == 0
    outputs = {
        "kept": Weights(
            {"row": torch.from_numpy(row_indices[stays]), "interval": torch.from_numpy(row_intervals[stays])}
        )
    }
    for destination, receiver in enumerate(receivers, 1):
        is_sent_there = destinations == destination
        if is_sent_there.any():
            transfer = outputs[f"to{receiver}"] = pack_rows(backend, slot, torch.from_numpy(row_indices[is_sent_there]))
            transfer["interval"] = torch.from_numpy(row_intervals[is_sent_there])
    kept = int(stays.sum())
    discarded = int((destinations == len(receivers) + 1).sum())
    sent = {f"rows{name.removeprefix('to')}": len(value["y"]) for name, value in outputs.items() if name != "kept"}
    counts = {"arrived": len(row_indices), "kept": kept, "discarded": discarded, **sent}
    return outputs, {
        **{name: float(count) for name, count in counts.items()},
        "row_bytes": rows.unscaled_inputs(slice(1)).nbytes + 1.0,  # one row's inputs, and one byte for its class
        "known": float(len(rows)),
    }


def _assign_destinations(row_count: int, fractions: list[float]) -> np.ndarray[Any, Any]:
    """Return each row's destination, which is 0 if it stays and otherwise a 1-based index into `fractions`.

    The destinations are interleaved, so that each gets close to its fraction after any number of rows.
    """
    cumulative_fractions = np.minimum(np.cumsum(fractions), 1.0)
    # Multiples of the golden ratio, modulo 1, are spread evenly over [0, 1) however few of them are taken.
    points = (np.arange(row_count) * 0.6180339887498949) % 1.0
    destinations = np.searchsorted(cumulative_fractions, points, side="right") + 1
    return np.where(destinations > len(fractions), 0, destinations).astype(np.int64)


def check_rows(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Raise OpError unless a transfer holds rows that the model can learn from, of the intervals `first` to `last`."""
    transfer = inputs["rows"]
    validate_received_rows(backend, transfer)
    interval = transfer.get("interval")
    if interval is None or interval.dtype != torch.int64 or interval.shape != (len(transfer["x"]),):
        raise OpError("rows were received without their intervals")
    if len(interval) and not (
        int(params["first"]) <= int(interval.min()) and int(interval.max()) <= int(params["last"])
    ):
        raise OpError("rows were received from other intervals than the message declares")
    return {}, {"rows": float(len(interval))}


def train_interval(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Train for one pass, in batches of the job's size, over the rows that a slot processes in one interval.

    These are its own rows in `kept` that have arrived since `first`, and the rows of each transfer `from{name}` that
    arrived at their owner from `since{name}` to `last{name}`, but before this interval.

    The optimiser continues from `opt`, or starts afresh without it. The params `examples` and `loss` are the count and
    the mean loss of the round so far, and the metrics of the same names include this interval.
    """
    slot = backend.slot_of(task, params)
    interval = int(params["interval"])
    kept = inputs["kept"]
    is_own_row_due = (kept["interval"] >= int(params["first"])) & (kept["interval"] <= interval)
    own_x, own_targets = backend.rows.train(slot).scaled_batch(kept["row"][is_own_row_due])
    parts = [(own_x, own_targets)]
    for name in sorted(name for name in inputs if name.startswith(TRANSFER_PREFIX)):
        transfer = inputs[name]
        transfer_id = name.removeprefix(TRANSFER_PREFIX)
        first_due = int(params[f"since{transfer_id}"])
        last_due = min(interval - 1, int(params[f"last{transfer_id}"]))
        is_due = (transfer["interval"] >= first_due) & (transfer["interval"] <= last_due)
        received_x, targets = unpack_rows(backend, transfer).scaled_batch(is_due)
        parts.append((received_x, targets.reshape(len(targets), *own_targets.shape[1:])))
    x, y = (torch.cat(tensors) for tensors in zip(*parts, strict=True))
    previous_examples = int(params.get("examples", 0))
    loss = float(params.get("loss", 0.0))
    if not len(y):
        unchanged: dict[str, Any] = {name: inputs[name] for name in ("weights", "opt") if name in inputs}
        return unchanged, {"examples": float(previous_examples), "loss": loss}
    # `stream` returns a random generator that is seeded by its arguments.
    order = torch.from_numpy(stream("interval", backend.job.seed, slot, interval).permutation(len(y)))
    module = backend.models.module().train()
    opt = prepare_optimizer_state(inputs.get("opt"), backend.device)
    backend.models.load(module, inputs["weights"])
    backend.models.seed_module_rng("interval", slot, interval)
    batches = (
        (x[batch].to(backend.device), y[batch].to(backend.device))
        for batch in order.split(backend.job.train.batch_size)
    )
    mean_loss = run_optimizer_steps(backend, module, batches, backend.job.train.lr, opt)
    examples = previous_examples + len(y)
    outputs = {"weights": backend.models.weights_of(module), "opt": opt}
    round_loss = (previous_examples * loss + len(y) * mean_loss) / examples
    return outputs, {"examples": float(examples), "loss": round_loss}
