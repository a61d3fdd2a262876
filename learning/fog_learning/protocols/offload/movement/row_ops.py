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
from fog_learning.training.local_loop import descend
from fog_learning.training.optimizers import state_of
from fog_learning.training.packed_rows import pack_rows, require_rows, sent_rows

FROM = "from"
"""Beginning of the names of parcels."""


def receive_rows(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """The rows that arrive at a slot in the intervals first … last, shared out by `flows` (absent: all stay). Rows of the first `stay`
    intervals stay, and those for a slot to which they may not move, or that is not in `reach` (slots with commas).

    Outputs: `kept`, and `to{slot}`, a parcel, for each receiver of any. Numbers: arrived, kept, discarded, rows{slot} for each receiver, the bytes of a row, and
    `known`, the rows in the node's files, which goes in again the next time. Refused without
    the job's consent.
    """
    slot, first, last = backend.slot_of(task, numbers), int(numbers["first"]), int(numbers["last"])
    arrive = backend.job.data.arrive
    if arrive is None:
        raise OpError("no rows arrive during this job: it does not set data.arrive")
    if arrive.rate == "live":
        backend.rows.of(slot).refresh()
    rows, known = backend.rows.train(slot), int(numbers.get("known", 0))
    if arrive.rate == "live":
        row = np.arange(min(known, len(rows)), len(rows))
        interval = first + np.arange(len(row)) * (last + 1 - first) // max(1, len(row))
    else:
        row, interval = arriving_rows(len(rows), arrive, backend.job.seed, slot, first, last)
    ways = np.zeros(len(row), np.int64)
    receivers: list[int] = []
    if "flows" in inputs:
        flows = inputs["flows"]
        receivers = flows["to"].tolist()
        ways = _shared_out(len(row), [*flows["sent"].tolist(), float(flows["discarded"])])
        ways[interval < first + int(numbers.get("stay", 0))] = 0
        if "reach" in numbers:
            reach = str(numbers["reach"]).split(",")
            ways[np.isin(ways, [way for way, receiver in enumerate(receivers, 1) if str(receiver) not in reach])] = 0
        if "may_move" in inputs:
            ways[np.isin(ways, [way for way, receiver in enumerate(receivers, 1) if not inputs["may_move"](slot, receiver)])] = 0
    outputs = {"kept": Weights({"row": torch.from_numpy(row[ways == 0]), "interval": torch.from_numpy(interval[ways == 0])})}
    for way, receiver in enumerate(receivers, 1):
        if (chosen := ways == way).any():
            parcel = outputs[f"to{receiver}"] = pack_rows(backend, slot, torch.from_numpy(row[chosen]))
            parcel["interval"] = torch.from_numpy(interval[chosen])
    kept, discarded = int((ways == 0).sum()), int((ways == len(receivers) + 1).sum())
    sent = {f"rows{name.removeprefix('to')}": len(value["y"]) for name, value in outputs.items() if name != "kept"}
    counts = {"arrived": len(row), "kept": kept, "discarded": discarded, **sent}
    return outputs, {
        **{name: float(count) for name, count in counts.items()},
        "row_bytes": rows.stored(slice(1)).nbytes + 1.0,
        "known": float(len(rows)),
    }


def _shared_out(rows: int, fractions: list[float]) -> np.ndarray[Any, Any]:
    """int64 (rows,): the way of each row, 0 for those that stay; after any number of rows each way has its fraction of them, to one row."""
    ends = np.minimum(np.cumsum(fractions), 1.0)
    # the k-th row lies at a point of a sequence that fills [0, 1) evenly from the first point on (additive recurrence, golden ratio)
    points = (np.arange(rows) * 0.6180339887498949) % 1.0
    ways = np.searchsorted(ends, points, side="right") + 1
    return np.where(ways > len(fractions), 0, ways).astype(np.int64)


def check_rows(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """OpError unless a parcel has rows that the model can learn from, of the intervals first … last."""
    parcel = inputs["rows"]
    require_rows(backend, parcel)
    interval = parcel.get("interval")
    if interval is None or interval.dtype != torch.int64 or interval.shape != (len(parcel["x"]),):
        raise OpError("rows were received without their intervals")
    if len(interval) and not (int(numbers["first"]) <= int(interval.min()) and int(interval.max()) <= int(numbers["last"])):
        raise OpError("rows were received from other intervals than the message declares")
    return {}, {"rows": float(len(interval))}


def train_interval(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """One pass over the rows that a slot processes in an interval, in batches of the job's size: its own of `kept` that arrived since `first`, and
    those of the parcels `from…` that arrived elsewhere in the intervals since… to last…, up to the one before.

    The optimiser goes on from `opt` (absent: it begins anew). Numbers in: slot, interval, first, since… and last… for each parcel; `examples` and their mean `loss` of
    the round so far. Out: the same two.
    """
    slot, interval = backend.slot_of(task, numbers), int(numbers["interval"])
    kept = inputs["kept"]
    own = (kept["interval"] >= int(numbers["first"])) & (kept["interval"] <= interval)
    parts = [backend.rows.train(slot).scaled(kept["row"][own])]
    for name in sorted(name for name in inputs if name.startswith(FROM)):
        parcel, since = inputs[name], int(numbers[f"since{name.removeprefix(FROM)}"])
        now = (parcel["interval"] >= since) & (parcel["interval"] <= min(interval - 1, int(numbers[f"last{name.removeprefix(FROM)}"])))
        theirs, targets = sent_rows(backend, parcel).scaled(now)
        parts.append((theirs, targets.reshape(len(targets), *parts[0][1].shape[1:])))
    x, y = (torch.cat(each) for each in zip(*parts, strict=True))
    before, loss = int(numbers.get("examples", 0)), float(numbers.get("loss", 0.0))
    if not len(y):
        return {name: inputs[name] for name in ("weights", "opt") if name in inputs}, {"examples": float(before), "loss": loss}
    order = torch.from_numpy(stream("interval", backend.job.seed, slot, interval).permutation(len(y)))
    module, opt = backend.models.module().train(), state_of(inputs.get("opt"), backend.device)
    backend.models.load(module, inputs["weights"])
    backend.models.seed_draws("interval", slot, interval)
    batches = ((x[part].to(backend.device), y[part].to(backend.device)) for part in order.split(backend.job.train.batch_size))
    mean, examples = descend(backend, module, batches, backend.job.train.lr, opt), before + len(y)
    return {"weights": backend.models.weights_of(module), "opt": opt}, {
        "examples": float(examples),
        "loss": (before * loss + len(y) * mean) / examples,
    }
