"""Ops of rows that several nodes train on, because their owners consent: a sample of each node's rows, and the sets that others get of them.

A value of shared rows holds, for each owner, a value of rows (fog_learning.training.packed_rows) under names that begin with its slot: `3.x`, `3.y` …
`labels` holds `counts` int64 (classes,): how many rows of each class a slot has.
"""

from __future__ import annotations

from math import ceil
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fog_common.errors import OpError
from fog_common.wire.control.slots import Slots
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import Weights
from fog_learning.data.random_streams import stream
from fog_learning.protocols.offload.sharing.messages import sets_of
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.packed_rows import pack_rows, require_rows, rows_by_owner


def sample_rows(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """`rows`: the part of the slot's training rows that the job shares, as many of each class as there are, drawn under the job's seed; `labels`.
    Refused without the job's consent."""
    slot = backend.slot_of(task, numbers)
    rows = backend.rows.train(slot)
    order = stream("shared rows", backend.job.seed, slot).permutation(len(rows))
    wanted = min(ceil(_shared(backend).part * len(rows) - 1e-9), _most(backend, rows.stored(slice(1))))
    counts = torch.zeros(backend.models.spec.classes, dtype=torch.int64)
    if not rows.y.is_floating_point():  # one row of each class in turn
        counts = rows.y.bincount(minlength=len(counts))
        y = rows.y.numpy()[order]
        nth = np.zeros(len(y), np.int64)
        for label in np.unique(y):
            nth[y == label] = np.arange((y == label).sum())
        order = order[np.lexsort((y, nth))]
    value = pack_rows(backend, slot, torch.from_numpy(np.sort(order[:wanted])))
    sample = Weights({f"{slot}.{name}": tensor for name, tensor in value.items()})
    return {"rows": sample, "labels": Weights({"counts": counts})}, {"rows": float(wanted), "bytes": float(sample.size_bytes)}


def check_samples(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """OpError unless `rows` are those of the slots `owners` (the digits of Slots.bits), no more of each than the job shares, and the model can learn
    from them; and `labels`, if they came, count its classes."""
    parts = rows_by_owner(inputs["rows"])
    if set(parts) != set(Slots.from_bits(bytes.fromhex(str(numbers["owners"])))):
        raise OpError(f"rows of the slots {sorted(parts)} were received, but the message names others")
    for slot, value in parts.items():
        x = value.get("x")
        if x is not None and x.dim() and len(x) > _most(backend, x):  # before anything is computed with them
            raise OpError(f"{len(x)} rows of slot {slot} were received, more than the job shares (data.shared.most_mb)")
        require_rows(backend, value)
    if "labels" in inputs and getattr(inputs["labels"].get("counts"), "shape", None) != (backend.models.spec.classes,):
        raise OpError("the class counts received are for another model")
    return {}, {"rows": float(sum(len(value["y"]) for value in parts.values()))}


def share_rows(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """Sets of the samples `slot…` for the slots `to` (the digits of Slots.bits): each gets rows of the owners that consent to it. Slots that get the same
    have one set, whose name `slots_of_set` reads. Where the job shares only what nodes lack, these are the classes of which `labels…` has fewer than the mean."""
    samples = {int(name.removeprefix("slot")): value for name, value in sorted(inputs.items()) if name.startswith("slot")}

    def lacking(slot: int) -> bytes:
        """A byte for each class, 1 for those of which the slot has few; b"": it gets all."""
        labels = inputs.get(f"labels{slot}")
        if labels is None or _shared(backend).to == "all" or backend.job.regression:
            return b""
        counts = labels["counts"].double()
        return (counts < counts.mean()).numpy().tobytes()

    sets = sets_of(Slots.from_bits(bytes.fromhex(str(numbers["to"]))), samples, inputs["may_move"], lacking)
    return {name: _united(samples, owners, lacks) for name, (owners, lacks) in sets.items()}, {}


def _shared(backend: TensorBackend) -> Any:
    shared = backend.job.data.shared
    if shared is None:
        raise OpError("the job shares no rows: it does not set data.shared")
    return shared


def _most(backend: TensorBackend, x: Tensor) -> int:
    """Most rows like these that a slot may share; at least one."""
    return max(1, int(_shared(backend).most_mb * 1e6 / max(1, backend.roster_size) // max(1, x[:1].nbytes)))


def _united(samples: dict[int, Weights], owners: Slots, lacking: bytes) -> Weights:
    """The samples of these owners as one value, of the classes that are lacking; b"": of all."""
    united = Weights()
    for slot in owners:
        united.update(samples[slot])
        if lacking:
            chosen = torch.frombuffer(bytearray(lacking), dtype=torch.bool)[samples[slot][f"{slot}.y"].long()]
            united.update({name: samples[slot][name][chosen] for name in (f"{slot}.x", f"{slot}.y")})
    return united
