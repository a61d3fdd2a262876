"""Schedules of a compressed star with the real ops on a tiny model, in which disks are lost and the server falls back.

Each value carries books beside its tensors, which no product code reads: a residual the sum of all that its trainer has computed, the server's
weights the sum of each trainer's updates in them. So the books go back with every Save that is undone.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import numpy as np

from fog_common.runtime.replicas.deltas import copy_of
from fog_learning.compression.descriptor import OPS
from fog_learning.compression.ops import decoded
from fog_learning.compression.vectors import VectorForm
from fog_learning.core.array_backend import run_plain
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.op import Op
from fog_learning.core.op_table import rows
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import job_from
from support.schedules import Schedule, Seat

Value = dict[str, Any]


class TinyBackend:
    untrained: Final = frozenset({"a.mean", "a.count"})

    def first_arrays(self) -> Arrays:
        draw = np.random.default_rng(0)
        trained = {name: draw.normal(size=shape).astype(np.float32) for name, shape in (("b.weight", (6, 5)), ("a.bias", (6,)))}
        return Arrays({**trained, "a.mean": np.zeros(2, np.float32), "a.count": np.zeros((), np.int64)}, frozen=True)

    def dtype_of(self, name: str) -> np.dtype[Any]:
        return self.first_arrays()[name].dtype

    def count_rows(self, slot: int) -> int:
        return 10 + slot


BACKEND: Final = TinyBackend()
FORM: Final = VectorForm(BACKEND.first_arrays(), BACKEND.untrained)


def job(compression: dict[str, Any], rounds: int = 8, method: dict[str, Any] | None = None, **sections: Any) -> JobFile:
    spec = {"name": "j", "method": {"name": "fedavg", **(method or {})}, "model": {"name": "mlp"}, "train": {"rounds": rounds}}
    return job_from({**spec, "compression": compression, **sections})


def arrays_of(value: Value) -> Arrays:
    return Arrays({name: np.array(values, dtype) for name, (dtype, values) in value["tensors"].items()})


def value_of(arrays: Arrays, books: Value | None = None) -> Value:
    return {"tensors": {name: (array.dtype.str, array.tolist()) for name, array in arrays.items()}, "books": books or {}}


def trained(model: Arrays, slot: int, number: int) -> Arrays:
    """A step towards the slot's own target, with noise."""
    target, noise = (np.random.default_rng(seed).normal(size=36) for seed in (slot + 1, (slot, number)))
    vector = (0.8 * FORM.vector(model) + 0.2 * target + 0.05 * noise).astype(np.float32)
    return FORM.model(vector, {"a.mean": model["a.mean"] / 2 + np.float32(slot), "a.count": np.asarray(model["a.count"] + 1)})


def change_in(coded: Value, known: Value | None) -> Array:
    return decoded(FORM, arrays_of(coded), known and FORM.unpack(arrays_of(known))[0])[0].astype(np.float64)


def _train(task: str, inputs: Value, numbers: Value) -> tuple[Value, dict[str, float]]:
    weights = trained(arrays_of(inputs["weights"]), numbers["slot"], numbers["round"])
    return {"weights": value_of(weights)}, {"examples": 10 + numbers["slot"], "loss": 1.0, "norm": 1.0}


def _rate(task: str, inputs: Value, numbers: Value) -> tuple[Value, dict[str, float]]:
    return {}, {"accuracy": 0.5, "loss": float(np.abs(FORM.vector(arrays_of(inputs["weights"]))).sum()), "examples": 5.0}


def _added(*books: Value) -> Value:
    return {
        disk: np.sum([each[disk] for each in books if disk in each], axis=0).tolist() for disk in sorted({disk for each in books for disk in each})
    }


def _run(row: Op, task: str, inputs: Value, numbers: Value) -> tuple[Value, dict[str, float]]:
    arrays = {name: arrays_of(value) for name, value in inputs.items()}
    outputs, measured = run_plain(BACKEND, row, task, arrays, numbers)
    had = {name: value["books"] for name, value in inputs.items()}
    books: dict[str, Value] = {}
    if row.name == "code_update":
        disk = next(iter(had.get("rest", ())), f"{task} since {numbers['round']} of {numbers['base']}")
        computed = FORM.vector(arrays["weights"]).astype(np.float64) - FORM.vector(arrays["reference"])
        sent = change_in(value_of(outputs["coded"]), inputs.get("known"))
        books = {"rest": _added(had.get("rest", {}), {disk: computed}), "coded": {disk: sent.tolist()}}
    elif row.name == "accumulate_coded":
        books = {"sum": _added(had.get("sum", {}), had["add"])}
    elif row.name == "apply_sum":
        books = {"weights": _added(had["weights"], had["sum"])}
    elif row.name == "server_opt":
        books = {"weights": had["mean"]}
    elif row.name == "code_change":
        books = dict.fromkeys(("reference", "coded"), had["weights"])
    elif row.name in ("follow_changes", "bind_changes"):
        newest = max((name for name in had if name != "known"), key=lambda name: (name[0] == "c", name[0] == "p", len(name), name), default="")
        books = dict.fromkeys(("reference", "page"), had.get(newest, {}))
    return {name: value_of(value, books.get(name)) for name, value in outputs.items()}, measured


REAL: Final = {
    "train": _train,
    "evaluate": _rate,
    "evaluate_local": _rate,
    **{row.name: partial(_run, row) for row in (*OPS, *rows("server_opt", "combine"))},
}


class CodedSchedule(Schedule):
    """Of the tasks that are killed, every third loses its disk: a trainer begins anew, the server from the copy of one of its last Saves."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self.saved: list[Any] = []
        self.lost_disks: list[str] = []
        super().__init__(*args, **options)

    def _persist(self, seat: Seat) -> None:
        super()._persist(seat)
        if seat.peer.task == self.root:
            self.saved = [*(record for record in self.saved if record.label < seat.records[-1].label), seat.records[-1]]

    def _drop(self, seat: Seat) -> None:
        super()._drop(seat)
        if seat.records and self.random.random() < 1 / 3:
            self.lost_disks.append(seat.peer.task)
            seat.records = [copy_of(self.random.choice(self.saved[-4:]))] if seat.peer.task == self.root else []
            if seat.records:
                self.saved = [*(record for record in self.saved if record.label < seat.records[0].label), seat.records[0]]
                self.root_saved = seat.records[0].label

    def value(self, seat: Seat, ref: Any) -> Value:
        return self.contents[self._blob(seat, ref).digest]

    def imbalances(self) -> dict[str, float]:
        """Trainer -> |counted + residual − computed| / |computed|, once it has the server's last receipt."""
        root: Any = self.seats[self.root]
        counted, gaps = self.value(root, root.machine.weights)["books"], {}
        for name, seat in self.seats.items():
            coding = getattr(seat.machine, "compressed", None)
            if name == self.root or coding is None or coding.residual.rest is None:
                continue
            coding.residual.settle(root.machine.compressed.receipts.of(seat.peer.slot))
            rest = self.value(seat, coding.residual.rest)
            ((disk, computed),) = rest["books"].items()
            total = arrays_of(rest)["rest"] + np.array(counted.get(disk, 0.0))
            for sent in coding.residual.sent:
                change = change_in(self.value(seat, sent.coded), sent.known and self.value(seat, sent.known))
                total += ((sent.verdict != "counted") - sent.inside) * change
            gaps[name] = float(np.linalg.norm(total - computed) / np.linalg.norm(computed))
        return gaps
