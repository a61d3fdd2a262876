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
from fog_learning.protocols.offload.sharing.messages import plan_shared_sets
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.packed_rows import pack_rows, rows_by_owner, validate_received_rows


def sample_rows(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """`rows`: the part of the slot's training rows that the job shares, as many of each class as there are, drawn under the job's seed; `labels`.
    Refused without the job's consent."""
    slot = backend.slot_of(task, params)
    rows = backend.rows.train(slot)
    order = stream("shared rows", backend.job.seed, slot).permutation(len(rows))
    sample_size = min(
        ceil(_sharing_settings(backend).part * len(rows) - 1e-9),
        _max_shared_rows(backend, rows.unscaled_inputs(slice(1))),
    )
    counts = torch.zeros(backend.models.spec.classes, dtype=torch.int64)
    if not rows.y.is_floating_point():  # one row of each class in turn
        counts = rows.y.bincount(minlength=len(counts))
        y = rows.y.numpy()[order]
        rank_in_class = np.zeros(len(y), np.int64)
        for label in np.unique(y):
            rank_in_class[y == label] = np.arange((y == label).sum())
        order = order[np.lexsort((y, rank_in_class))]
    value = pack_rows(backend, slot, torch.from_numpy(np.sort(order[:sample_size])))
    sample = Weights({f"{slot}.{name}": tensor for name, tensor in value.items()})
    return {"rows": sample, "labels": Weights({"counts": counts})}, {
        "rows": float(sample_size),
        "bytes": float(sample.size_bytes),
    }


def check_samples(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """OpError unless `rows` are those of the slots `owners` (the digits of Slots.bits), no more of each than the job shares, and the model can learn
    from them; and `labels`, if they came, count its classes."""
    samples_by_owner = rows_by_owner(inputs["rows"])
    if set(samples_by_owner) != set(Slots.from_bits(bytes.fromhex(str(params["owners"])))):
        raise OpError(f"rows of the slots {sorted(samples_by_owner)} were received, but the message names others")
    for slot, value in samples_by_owner.items():
        x = value.get("x")
        if x is not None and x.dim() and len(x) > _max_shared_rows(backend, x):  # before anything is computed with them
            raise OpError(f"{len(x)} rows of slot {slot} were received, more than the job shares (data.shared.most_mb)")
        validate_received_rows(backend, value)
    if "labels" in inputs and getattr(inputs["labels"].get("counts"), "shape", None) != (backend.models.spec.classes,):
        raise OpError("the class counts received are for another model")
    return {}, {"rows": float(sum(len(value["y"]) for value in samples_by_owner.values()))}


def share_rows(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Sets of the samples `slot…` for the slots `to` (the digits of Slots.bits): each gets rows of the owners that consent to it. Slots that get the same
    have one set, whose name `slots_of_set` reads. Where the job shares only what nodes lack, these are the classes of which `labels…` has fewer than the mean."""
    samples = {
        int(name.removeprefix("slot")): value for name, value in sorted(inputs.items()) if name.startswith("slot")
    }

    def missing_classes_of(slot: int) -> bytes:
        """A byte for each class, 1 for those of which the slot has few; b"": it gets all."""
        labels = inputs.get(f"labels{slot}")
        if labels is None or _sharing_settings(backend).to == "all" or backend.job.regression:
            return b""
        counts = labels["counts"].double()
        return (counts < counts.mean()).numpy().tobytes()

    sets = plan_shared_sets(
        Slots.from_bits(bytes.fromhex(str(params["to"]))), samples, inputs["may_move"], missing_classes_of
    )
    return {
        name: _merge_samples(samples, owners, missing_classes) for name, (owners, missing_classes) in sets.items()
    }, {}


def _sharing_settings(backend: TensorBackend) -> Any:
    shared = backend.job.data.shared
    if shared is None:
        raise OpError("the job shares no rows: it does not set data.shared")
    return shared


def _max_shared_rows(backend: TensorBackend, x: Tensor) -> int:
    """Most rows like these that a slot may share; at least one."""
    return max(1, int(_sharing_settings(backend).most_mb * 1e6 / max(1, backend.roster_size) // max(1, x[:1].nbytes)))


def _merge_samples(samples: dict[int, Weights], owners: Slots, missing_classes: bytes) -> Weights:
    """The samples of these owners as one value, of the classes that are lacking; b"": of all."""
    merged = Weights()
    for slot in owners:
        merged.update(samples[slot])
        if missing_classes:
            chosen = torch.frombuffer(bytearray(missing_classes), dtype=torch.bool)[samples[slot][f"{slot}.y"].long()]
            merged.update({name: samples[slot][name][chosen] for name in (f"{slot}.x", f"{slot}.y")})
    return merged
