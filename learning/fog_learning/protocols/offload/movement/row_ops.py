"""Ops of nodes that share out the examples that arrive: some are processed here, some elsewhere, some not at all.

Intervals are counted from 1 over the whole job. A row that arrives in interval t is processed in t, or is sent and processed by its receiver from t+1 on.

Values: `flows` is a slot's part of the plan: `to` int64 (k,) slots, `sent` float64 (k,) and `discarded` float64 () fractions of what arrives. `kept` holds
`row` and `interval`, int64 (rows,). A parcel is a value of rows (fog_learning.training.packed_rows) with `interval` int64 (rows,).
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
"""Beginning of the names of parcels."""


def receive_rows(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """The rows that arrive at a slot in the intervals first … last, shared out by `flows` (absent: all stay). Rows of the first `stay`
    intervals stay, and those for a slot to which they may not move, or that is not in `reachable_slots` (slots with commas).

    Outputs: `kept`, and `to{slot}`, a parcel, for each receiver of any. Numbers: arrived, kept, discarded, rows{slot} for each receiver, the bytes of a row, and
    `known_rows`, the rows in the node's files, which goes in again the next time. Refused without
    the job's consent.
    """
    slot, first, last = backend.slot_of(task, params), int(params["first"]), int(params["last"])
    arrive = backend.job.data.arrive
    if arrive is None:
        raise OpError("no rows arrive during this job: it does not set data.arrive")
    if arrive.rate == "live":
        backend.rows.for_slot(slot).refresh()
    rows, known_rows = backend.rows.train(slot), int(params.get("known", 0))
    if arrive.rate == "live":
        row = np.arange(min(known_rows, len(rows)), len(rows))
        interval = first + np.arange(len(row)) * (last + 1 - first) // max(1, len(row))
    else:
        row, interval = arriving_rows(len(rows), arrive, backend.job.seed, slot, first, last)
    destinations = np.zeros(len(row), np.int64)
    receivers: list[int] = []
    if "flows" in inputs:
        flows = inputs["flows"]
        receivers = flows["to"].tolist()
        destinations = _assign_destinations(len(row), [*flows["sent"].tolist(), float(flows["discarded"])])
        destinations[interval < first + int(params.get("stay", 0))] = 0
        if "reach" in params:
            reachable_slots = str(params["reach"]).split(",")
            destinations[
                np.isin(
                    destinations,
                    [
                        destination
                        for destination, receiver in enumerate(receivers, 1)
                        if str(receiver) not in reachable_slots
                    ],
                )
            ] = 0
        if "may_move" in inputs:
            destinations[
                np.isin(
                    destinations,
                    [
                        destination
                        for destination, receiver in enumerate(receivers, 1)
                        if not inputs["may_move"](slot, receiver)
                    ],
                )
            ] = 0
    outputs = {
        "kept": Weights(
            {"row": torch.from_numpy(row[destinations == 0]), "interval": torch.from_numpy(interval[destinations == 0])}
        )
    }
    for destination, receiver in enumerate(receivers, 1):
        if (is_sent_there := destinations == destination).any():
            transfer = outputs[f"to{receiver}"] = pack_rows(backend, slot, torch.from_numpy(row[is_sent_there]))
            transfer["interval"] = torch.from_numpy(interval[is_sent_there])
    kept, discarded = int((destinations == 0).sum()), int((destinations == len(receivers) + 1).sum())
    sent = {f"rows{name.removeprefix('to')}": len(value["y"]) for name, value in outputs.items() if name != "kept"}
    counts = {"arrived": len(row), "kept": kept, "discarded": discarded, **sent}
    return outputs, {
        **{name: float(count) for name, count in counts.items()},
        "row_bytes": rows.unscaled_inputs(slice(1)).nbytes + 1.0,
        "known": float(len(rows)),
    }


def _assign_destinations(row_count: int, fractions: list[float]) -> np.ndarray[Any, Any]:
    """int64 (rows,): the way of each row, 0 for those that stay; after any number of rows each way has its fraction of them, to one row."""
    cumulative_fractions = np.minimum(np.cumsum(fractions), 1.0)
    # the k-th row lies at a point of a sequence that fills [0, 1) evenly from the first point on (additive recurrence, golden ratio)
    points = (np.arange(row_count) * 0.6180339887498949) % 1.0
    destinations = np.searchsorted(cumulative_fractions, points, side="right") + 1
    return np.where(destinations > len(fractions), 0, destinations).astype(np.int64)


def check_rows(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """OpError unless a parcel has rows that the model can learn from, of the intervals first … last."""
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
    """One pass over the rows that a slot processes in an interval, in batches of the job's size: its own of `kept` that arrived since `first`, and
    those of the parcels `from…` that arrived elsewhere in the intervals since… to last…, up to the one before.

    The optimiser goes on from `opt` (absent: it begins anew). Numbers in: slot, interval, first, since… and last… for each parcel; `examples` and their mean `loss` of
    the round so far. Out: the same two.
    """
    slot, interval = backend.slot_of(task, params), int(params["interval"])
    kept = inputs["kept"]
    is_own_row_due = (kept["interval"] >= int(params["first"])) & (kept["interval"] <= interval)
    parts = [backend.rows.train(slot).scaled_batch(kept["row"][is_own_row_due])]
    for name in sorted(name for name in inputs if name.startswith(TRANSFER_PREFIX)):
        transfer, first_interval = inputs[name], int(params[f"since{name.removeprefix(TRANSFER_PREFIX)}"])
        is_due = (transfer["interval"] >= first_interval) & (
            transfer["interval"] <= min(interval - 1, int(params[f"last{name.removeprefix(TRANSFER_PREFIX)}"]))
        )
        received_x, targets = unpack_rows(backend, transfer).scaled_batch(is_due)
        parts.append((received_x, targets.reshape(len(targets), *parts[0][1].shape[1:])))
    x, y = (torch.cat(each) for each in zip(*parts, strict=True))
    previous_examples, loss = int(params.get("examples", 0)), float(params.get("loss", 0.0))
    if not len(y):
        return {name: inputs[name] for name in ("weights", "opt") if name in inputs}, {
            "examples": float(previous_examples),
            "loss": loss,
        }
    order = torch.from_numpy(stream("interval", backend.job.seed, slot, interval).permutation(len(y)))
    module, opt = backend.models.module().train(), prepare_optimizer_state(inputs.get("opt"), backend.device)
    backend.models.load(module, inputs["weights"])
    backend.models.seed_module_rng("interval", slot, interval)
    batches = (
        (x[part].to(backend.device), y[part].to(backend.device)) for part in order.split(backend.job.train.batch_size)
    )
    mean_loss, examples = (
        run_optimizer_steps(backend, module, batches, backend.job.train.lr, opt),
        previous_examples + len(y),
    )
    return {"weights": backend.models.weights_of(module), "opt": opt}, {
        "examples": float(examples),
        "loss": (previous_examples * loss + len(y) * mean_loss) / examples,
    }
