"""The tensor computations of row sharing, in which each node gives a sample of its training rows to the others.

The ops draw a node's sample, validate received samples, and merge samples into the sets that nodes train on.

Shared rows travel as a dict of tensors, in which `3.x` and `3.y` are the inputs and targets from slot 3 (see
`fog_learning.training.packed_rows`). `labels` is a dict with the int64 tensor `counts`, which says how many rows of
each class a slot has.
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
    """Output the `rows` that the slot shares, and its class counts as `labels`.

    The sample is drawn from the job's seed, and is as balanced between the classes as the data allows. Raise OpError
    if the job does not set `data.shared`.
    """
    slot = backend.slot_of(task, params)
    rows = backend.rows.train(slot)
    order = stream("shared rows", backend.job.seed, slot).permutation(len(rows))
    sample_size = min(
        ceil(_sharing_settings(backend).part * len(rows) - 1e-9),  # so that a rounding error does not add a row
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
    packed_rows = pack_rows(backend, slot, torch.from_numpy(np.sort(order[:sample_size])))
    sample = Weights({f"{slot}.{name}": tensor for name, tensor in packed_rows.items()})
    outputs = {"rows": sample, "labels": Weights({"counts": counts})}
    return outputs, {"rows": float(sample_size), "bytes": float(sample.size_bytes)}


def check_samples(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Raise OpError unless the shared `rows` are valid.

    They must come from exactly the slots in `owners` (`Slots.bits` in hex), be no more than the job shares for each,
    and suit the model. If `labels` is given, it must have a count for each of the model's classes.
    """
    samples_by_owner = rows_by_owner(inputs["rows"])
    if set(samples_by_owner) != set(Slots.from_bits(bytes.fromhex(str(params["owners"])))):
        raise OpError(f"rows of the slots {sorted(samples_by_owner)} were received, but the message names others")
    for slot, sample in samples_by_owner.items():
        x = sample.get("x")
        if x is not None and x.dim() and len(x) > _max_shared_rows(backend, x):  # before anything is computed with them
            raise OpError(f"{len(x)} rows of slot {slot} were received, more than the job shares (data.shared.most_mb)")
        validate_received_rows(backend, sample)
    if "labels" in inputs and getattr(inputs["labels"].get("counts"), "shape", None) != (backend.models.spec.classes,):
        raise OpError("the class counts received are for another model")
    return {}, {"rows": float(sum(len(sample["y"]) for sample in samples_by_owner.values()))}


def share_rows(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Merge the samples `slot{N}` into sets for the slots in `to` (`Slots.bits` in hex).

    The input `may_move` says which owners allow their rows to go to which slots. Slots that get the same rows share one
    output, whose name encodes those slots and the owners (see `messages.parse_set_name`). If the job shares only what a
    node lacks, a slot gets the classes whose count in its `labels{N}` is below the mean.
    """
    samples = {
        int(name.removeprefix("slot")): value for name, value in sorted(inputs.items()) if name.startswith("slot")
    }

    def missing_classes_of(slot: int) -> bytes:
        """Return a byte for each class, which is 1 if the slot has few of it. b"" means that it gets all classes."""
        labels = inputs.get(f"labels{slot}")
        if labels is None or _sharing_settings(backend).to == "all" or backend.job.regression:
            return b""
        counts = labels["counts"].double()
        return (counts < counts.mean()).numpy().tobytes()

    sets = plan_shared_sets(
        Slots.from_bits(bytes.fromhex(str(params["to"]))), samples, inputs["may_move"], missing_classes_of
    )
    outputs = {name: _merge_samples(samples, owners, class_mask) for name, (owners, class_mask) in sets.items()}
    return outputs, {}


def _sharing_settings(backend: TensorBackend) -> Any:
    shared = backend.job.data.shared
    if shared is None:
        raise OpError("the job shares no rows: it does not set data.shared")
    return shared


def _max_shared_rows(backend: TensorBackend, x: Tensor) -> int:
    """Return how many rows like those of `x` fit in one slot's equal part of the size limit, but at least one."""
    # `roster_size` is the number of slots in the whole job.
    slot_count = max(1, backend.roster_size)
    max_bytes_per_slot = _sharing_settings(backend).most_mb * 1e6 / slot_count
    row_bytes = max(1, x[:1].nbytes)
    return max(1, int(max_bytes_per_slot // row_bytes))


def _merge_samples(samples: dict[int, Weights], owners: Slots, missing_classes: bytes) -> Weights:
    """Merge these owners' samples into one value. Keep only the `missing_classes`, or all if that mask is empty."""
    merged = Weights()
    for slot in owners:
        merged.update(samples[slot])
        if missing_classes:
            is_class_missing = torch.frombuffer(bytearray(missing_classes), dtype=torch.bool)
            chosen = is_class_missing[samples[slot][f"{slot}.y"].long()]
            merged.update({name: samples[slot][name][chosen] for name in (f"{slot}.x", f"{slot}.y")})
    return merged
