"""Tests compressed FedAvg under random schedules of faults, in which tasks (the server and trainers) lose their disks.

The real ops (named tensor computations) of compression run on a tiny model. A "coded" value is a compressed one. With
error feedback, each trainer keeps a residual (`rest` in the ops), which is what it has computed but the server has not
counted. The tests check that nothing is lost or counted twice.

For that purpose each value carries running totals beside its tensors, under the key `books`, which the product never
reads. A residual carries the sum of all that its trainer has computed. The server's weights carry the sum of each
trainer's updates that went into them. Being part of the values, the totals are rolled back with every checkpoint that
is undone. They are kept by disk, because a trainer that has lost its disk counts from zero.

A slot is the number of a trainer's part of the data.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import numpy as np

from fog_common.runtime.replicas.deltas import replica_of
from fog_learning.compression.descriptor import OPS
from fog_learning.compression.ops import decode_update
from fog_learning.compression.vectors import VectorLayout
from fog_learning.core.array_backend import run_numpy_op
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.op import Op
from fog_learning.core.op_table import ops_named
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import job_from
from support.schedules import RandomSchedule, TaskHost

Value = dict[str, Any]


class TinyBackend:
    """Describes a model with 36 trained values and two tensors of statistics, as far as the ops need to know it."""

    untrained_tensors: Final = frozenset({"a.mean", "a.count"})

    def initial_arrays(self) -> Arrays:
        rng = np.random.default_rng(0)
        trained = {
            name: rng.normal(size=shape).astype(np.float32) for name, shape in (("b.weight", (6, 5)), ("a.bias", (6,)))
        }
        return Arrays({**trained, "a.mean": np.zeros(2, np.float32), "a.count": np.zeros((), np.int64)}, frozen=True)

    def dtype_of(self, name: str) -> np.dtype[Any]:
        return self.initial_arrays()[name].dtype

    def count_rows(self, slot: int) -> int:
        return 10 + slot


BACKEND: Final = TinyBackend()
FORM: Final = VectorLayout(BACKEND.initial_arrays(), BACKEND.untrained_tensors)
"""Converts between the model's tensors and one flat vector of its trained values."""


def job(compression: dict[str, Any], rounds: int = 8, method: dict[str, Any] | None = None, **sections: Any) -> JobFile:
    spec = {
        "name": "j",
        "method": {"name": "fedavg", **(method or {})},
        "model": {"name": "mlp"},
        "train": {"rounds": rounds},
    }
    return job_from({**spec, "compression": compression, **sections})


def arrays_of(value: Value) -> Arrays:
    return Arrays({name: np.array(values, dtype) for name, (dtype, values) in value["tensors"].items()})


def value_of(arrays: Arrays, totals: Value | None = None) -> Value:
    return {
        "tensors": {name: (array.dtype.str, array.tolist()) for name, array in arrays.items()},
        "books": totals or {},
    }


def train_step(model: Arrays, slot: int, round_number: int) -> Arrays:
    """Return the model after one noisy step towards a target that differs for each slot."""
    target, noise = (np.random.default_rng(seed).normal(size=36) for seed in (slot + 1, (slot, round_number)))
    vector = (0.8 * FORM.flatten(model) + 0.2 * target + 0.05 * noise).astype(np.float32)
    return FORM.unflatten(
        vector, {"a.mean": model["a.mean"] / 2 + np.float32(slot), "a.count": np.asarray(model["a.count"] + 1)}
    )


def decode_change(coded: Value, known: Value | None) -> Array:
    """Return a compressed update as a vector. `known` is the model's previous change, which some codecs need."""
    return decode_update(FORM, arrays_of(coded), known and FORM.unpack(arrays_of(known))[0])[0].astype(np.float64)


def _train(task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
    weights = train_step(arrays_of(inputs["weights"]), params["slot"], params["round"])
    return {"weights": value_of(weights)}, {"examples": 10 + params["slot"], "loss": 1.0, "norm": 1.0}


def _evaluate(task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
    return {}, {
        "accuracy": 0.5,
        "loss": float(np.abs(FORM.flatten(arrays_of(inputs["weights"]))).sum()),
        "examples": 5.0,
    }


def _add_totals(*totals: Value) -> Value:
    disks = sorted({disk for by_disk in totals for disk in by_disk})
    return {disk: np.sum([by_disk[disk] for by_disk in totals if disk in by_disk], axis=0).tolist() for disk in disks}


def _run(op_spec: Op, task: str, inputs: Value, params: Value) -> tuple[Value, dict[str, float]]:
    """Run a real op, and work out the running totals of its outputs from those of its inputs."""
    arrays = {name: arrays_of(value) for name, value in inputs.items()}
    outputs, metrics = run_numpy_op(BACKEND, op_spec, task, arrays, params)
    input_totals = {name: value["books"] for name, value in inputs.items()}
    totals: dict[str, Value] = {}
    if op_spec.name == "code_update":
        disk = next(iter(input_totals.get("rest", ())), f"{task} since {params['round']} of {params['base']}")
        computed = FORM.flatten(arrays["weights"]).astype(np.float64) - FORM.flatten(arrays["reference"])
        sent = decode_change(value_of(outputs["coded"]), inputs.get("known"))
        totals = {"rest": _add_totals(input_totals.get("rest", {}), {disk: computed}), "coded": {disk: sent.tolist()}}
    elif op_spec.name == "accumulate_coded":
        totals = {"sum": _add_totals(input_totals.get("sum", {}), input_totals["add"])}
    elif op_spec.name == "apply_sum":
        totals = {"weights": _add_totals(input_totals["weights"], input_totals["sum"])}
    elif op_spec.name == "server_opt":
        totals = {"weights": input_totals["mean"]}
    elif op_spec.name == "code_change":
        totals = dict.fromkeys(("reference", "coded"), input_totals["weights"])
    elif op_spec.name in ("follow_changes", "bind_changes"):
        # The newest input is the last change ("change0" …), else the last bundle ("page0" …), else the reference.
        newest = max(
            (name for name in input_totals if name != "known"),
            key=lambda name: (name[0] == "c", name[0] == "p", len(name), name),
            default="",
        )
        totals = dict.fromkeys(("reference", "page"), input_totals.get(newest, {}))
    return {name: value_of(value, totals.get(name)) for name, value in outputs.items()}, metrics


REAL_OPS: Final = {
    "train": _train,
    "evaluate": _evaluate,
    "evaluate_local": _evaluate,
    **{op_spec.name: partial(_run, op_spec) for op_spec in (*OPS, *ops_named("server_opt", "combine"))},
}


class CodedSchedule(RandomSchedule):
    """A random schedule in which a killed task loses its disk one time in three.

    A trainer then starts afresh. The server, which is the job's root, resumes from a replica of one of its last four
    checkpoints.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        self.root_checkpoints: list[Any] = []
        self.lost_disks: list[str] = []
        super().__init__(*args, **options)

    def _persist(self, host: TaskHost) -> None:
        super()._persist(host)
        if host.peer.task == self.root:
            newest = host.records[-1]
            older = [record for record in self.root_checkpoints if record.label < newest.label]
            self.root_checkpoints = [*older, newest]

    def _clear_memory(self, host: TaskHost) -> None:
        super()._clear_memory(host)
        if host.records and self.rng.random() < 1 / 3:
            self.lost_disks.append(host.peer.task)
            if host.peer.task == self.root:
                replica = replica_of(self.rng.choice(self.root_checkpoints[-4:]))
                host.records = [replica]
                older = [record for record in self.root_checkpoints if record.label < replica.label]
                self.root_checkpoints = [*older, replica]
                self.root_saved = replica.label
            else:
                host.records = []

    def value(self, host: TaskHost, ref: Any) -> Value:
        """Return the value behind a reference that the task on `host` holds."""
        return self.contents[self._blob(host, ref).digest]

    def imbalances(self) -> dict[str, float]:
        """Return |counted + residual − computed| / |computed| for each trainer, which should be close to 0.

        Each trainer first gets the server's last receipt, which says which of its updates were counted.
        """
        root: Any = self.hosts[self.root]
        counted = self.value(root, root.machine.weights)["books"]
        errors = {}
        for name, host in self.hosts.items():
            coding = getattr(host.machine, "compressed", None)
            if name == self.root or coding is None or coding.residual.values is None:
                continue
            coding.residual.apply_receipt(root.machine.compressed.receipts.receipt_for(host.peer.slot))
            residual = self.value(host, coding.residual.values)
            ((disk, computed),) = residual["books"].items()
            total = arrays_of(residual)["rest"] + np.array(counted.get(disk, 0.0))
            for sent in coding.residual.sent_updates:
                change = decode_change(
                    self.value(host, sent.coded), sent.last_change and self.value(host, sent.last_change)
                )
                # An update that was not counted belongs in the residual, but may not have been moved there yet.
                belongs_in_residual = sent.status != "counted"
                sign = int(belongs_in_residual) - int(sent.in_residual)
                total += sign * change
            errors[name] = float(np.linalg.norm(total - computed) / np.linalg.norm(computed))
        return errors
