"""Training rows, and where they come from (RowSource)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

import numpy as np
import torch
from msgspec import UNSET
from msgspec.structs import replace
from torch import Tensor

from fog_common.disclosure import public
from fog_common.errors import OpError
from fog_common.wire.data.inputs import ExampleSet, InputColumn, Inputs, Scale
from fog_learning.data import DataError, Dataset, partition
from fog_learning.data.lazy import LazyRows, blocks, by_index, joined_rows
from fog_learning.data.moments import examples_of
from fog_learning.data.random_streams import stream
from fog_learning.data.scaling import inputs_of, own_scale
from fog_learning.data.series.holdout import slot_by_time
from fog_learning.data.splits.views import seen
from fog_learning.data.tables.encoding import encoded_rows, trial_rows
from fog_learning.job.sections import JobFile
from fog_learning.job.views import unequal
from fog_learning.models.layers import Shape
from fog_learning.training.backends.device import Device

Index = np.ndarray[Any, Any]
"""Numbers of rows."""
HOST: Final = torch.device("cpu")


@dataclass(slots=True)
class Examples:
    """Rows as stored, in memory or not. A batch is scaled and moved when it is taken, so that neither the device nor the job's dtype needs a copy of all."""

    x: Tensor | LazyRows
    y: Tensor
    shift: Tensor
    """With divide: scale of the inputs, in the dtype in which they are scaled (see `exact`): of all rows, or (rows, …) of each."""
    divide: Tensor
    dtype: torch.dtype
    """Of the inputs, as the model takes them."""
    targets: tuple[Tensor, Tensor] | None = None
    """(shift, divide) of the targets of a regression."""
    device: torch.device = HOST
    """Where the model is."""
    raw: Index | None = None
    """Raw rows (`Dataset.columns`) that wait for the job's vocabulary. Until then x only serves the preflight."""

    def __len__(self) -> int:
        return len(self.y)

    def stored(self, index: Any, seeds: Index | None = None) -> Tensor:
        """x of these rows. index: a slice, or int64 in host memory. seeds: as of RowReader."""
        if not isinstance(self.x, LazyRows):
            return self.x[index]
        return torch.from_numpy(self.x[index.numpy() if isinstance(index, Tensor) else index].read(seeds))

    def take(self, index: Any, seeds: Index | None = None) -> tuple[Tensor, Tensor]:
        """A batch: `scaled`, on the device."""
        x, y = self.scaled(index, seeds)
        return (x, y) if self.device == HOST else (x.to(self.device), y.to(self.device))

    def scaled(self, index: Any, seeds: Index | None = None) -> tuple[Tensor, Tensor]:
        """(x, y) of these rows, in host memory: x (B, *input_shape) in the job's dtype, y (B,) int64, or scaled targets in the job's dtype."""
        stored, y = self.stored(index, seeds), self.y[index]
        x = stored.to(self.shift.dtype)
        shift, divide = (each[index] if each.dim() == self.x.ndim else each for each in (self.shift, self.divide))
        x = (x.sub if x is stored else x.sub_)(shift)  # without a conversion x may be a view: the rows themselves must stay as they are
        x = x.div_(divide).to(self.dtype)
        return x, y if self.targets is None else y.to(torch.float64).sub(self.targets[0]).div_(self.targets[1]).to(self.dtype)

    def rounded(self) -> tuple[list[int], list[int]]:
        """(channels or columns whose different values are all the same once they are scaled and in the job's dtype, those beyond its range)."""
        ends = self.stored(slice(1)).reshape(self.x.shape[1], -1)[:, 0].expand(2, -1)
        for block in map(torch.from_numpy, blocks(self.x)) if isinstance(self.x, LazyRows) else [self.x]:
            values = block.reshape(len(block), block.shape[1], -1)
            ends = torch.stack([ends[0].minimum(values.amin((0, 2))), ends[1].maximum(values.amax((0, 2)))])
        low, high = ends.to(self.shift.dtype).sub(self.shift.flatten()).div(self.divide.flatten()).to(self.dtype)
        same, beyond = (low == high) & (ends[0] != ends[1]), ~(low.isfinite() & high.isfinite())
        return (same & ~beyond).nonzero().flatten().tolist(), beyond.nonzero().flatten().tolist()

    def in_own_unit(self, outputs: Tensor) -> tuple[Tensor, Tensor]:
        """(a model's outputs for all rows, y), those of a regression as float64 in the unit in which the targets are stored."""
        if self.targets is None:
            return outputs, self.y
        shift, divide = self.targets
        return outputs.double().reshape(self.y.shape) * divide + shift, self.y


def exact(stored: torch.dtype, dtype: torch.dtype) -> torch.dtype:
    """The dtype in which stored values are scaled: of bytes the model's own, of all others float64, since a large offset would swallow the rest."""
    return dtype if stored == torch.uint8 else torch.float64


def as_sent(y: Tensor, outputs: int) -> Tensor:
    """Targets as they travel: a class in one byte where that holds all classes, numbers as they are."""
    return y if y.is_floating_point() else y.to(torch.uint8 if outputs <= 256 else torch.int32)


class Takeable(Protocol):
    """Rows of which batches are taken."""

    def __len__(self) -> int: ...

    @property
    def y(self) -> Tensor:
        """The targets of all rows, in host memory."""
        ...

    def take(self, index: Any) -> tuple[Tensor, Tensor]:
        """As of Examples. index: int64, in host memory."""
        ...


class RowSource(Protocol):
    """Where the training rows of slots come from."""

    def train(self, slot: int) -> Takeable:
        """The slot's training rows."""
        ...


class SentRows:
    """Rows that other nodes sent, by slot. OpError for a label that the model has no output for."""

    def __init__(self, sent: Mapping[int, Mapping[str, Tensor]], device: torch.device, dtype: torch.dtype, classes: int) -> None:
        self._rows: dict[int, Examples] = {}
        for slot, value in sent.items():
            x, y, shift, divide = (value[name] for name in ("x", "y", "shift", "divide"))
            if y.is_floating_point():
                targets = value["target_shift"], value["target_divide"]
                self._rows[slot] = Examples(x, y, shift, divide, dtype, targets, device)
                continue
            if len(y) and (wrong := [label for label in (int(y.max()), int(y.min())) if not 0 <= label < classes]):
                raise OpError(f"slot {slot} sent label {wrong[0]}, the model has {classes} outputs")
            self._rows[slot] = Examples(x, y.to(torch.int64), shift, divide, dtype, device=device)

    def train(self, slot: int) -> Examples:
        return self._rows[slot]


class FileRows:
    """Rows of the data set that this node has, divided over the slots of the roster; or all of them in the view of each slot (`data.views`).
    read: the data set, as the job limits it.

    A node keeps the rows of its own slots; the rest of the data set is let go. Before the job's scale is told (`use`), it is that of the rows here.
    """

    def __init__(self, job: JobFile, roster_size: int, device: Device, read: Callable[[], Dataset], withholds: bool = True) -> None:
        """withholds: each slot holds rows of its own out if the job evaluates on the nodes."""
        self._job, self._roster_size, self._device, self._read = job, roster_size, device, read
        self._withholds = withholds and job.evaluation.where == "federated" and not job.data.views
        self._dataset: Dataset | None = None
        self._facts: tuple[Shape, int, int, str | None] | None = None
        """(input shape, classes, test rows, why rows have no ids) of the data set."""
        self._examples: ExampleSet | None = None
        self._told: Inputs | None = None
        self._columns: tuple[InputColumn, ...] = ()
        """Of the data set as it was last read."""
        self._scales: dict[Hashable, tuple[Tensor, Tensor, tuple[Tensor, Tensor] | None]] = {}
        """Kind of rows -> (shift, divide, targets) as in Examples, which all slots without views share."""
        self._parts: list[Index] | None = None
        self.divided: Sequence[tuple[Index, Index]] = ()
        """(training rows, held-out rows) of each slot, for an experiment that divides the set itself; (): as the job says."""
        self.captured: Dataset | None = None
        """Its rows follow the training rows of each slot here. Set it after `use`."""
        self._rows: dict[tuple[str, int], Examples] = {}
        self._ids: dict[int, tuple[Index, Index]] = {}
        """slot -> (ids of its training rows in rising order, the rows that have them); without an entry for rows that have none."""

    def train(self, slot: int) -> Examples:
        return self._part("train", slot)

    def held(self, slot: int) -> Examples:
        """The slot's held-out part, empty unless the job evaluates on the nodes; with views the data set's test part, as the slot sees it."""
        return self._part("held", slot)

    def test(self) -> Examples:
        """The data set's test part; with views once for each, one after another. DataError for views of different shapes."""
        if differ := self._mixed():
            raise DataError(
                f"data.views: the examples of the views have different shapes ({differ}), so no single model can be evaluated on all of them"
            )
        return self._part("test", -1)

    def public(self) -> Examples:
        """The rows of `data.public`, which the job must have. All have the label 0."""
        return self._part("public", -1)

    def read_ahead(self) -> None:
        """Read the rows that are kept here for evaluations, for a reader that remembers them."""
        for (part, _), rows in self._rows.items():
            if part in ("held", "test"):
                rows.stored(slice(None))

    def test_count(self) -> int:
        """Rows of the test part, in all views."""
        return self._known()[2] * max(1, len(self._job.data.views))

    def ids(self, slot: int) -> Tensor:
        """int64 (rows,), in rising order: ids of the slot's training rows, by which all nodes know the same example. DataError for rows without ids."""
        return torch.from_numpy(self._numbers(slot)[0])

    def find(self, slot: int, ids: Index) -> tuple[Index, Index]:
        """(the slot's training rows with these ids, bool (ids,): whether it has them). DataError as of `ids`."""
        own, rows = self._numbers(slot)
        at = np.minimum(np.searchsorted(own, ids), len(own) - 1)
        there = own[at] == ids
        return rows[at[there]], there

    def dataset(self) -> Dataset:
        """The whole data set, until `keep`. DataError if this node does not have it."""
        if self._dataset is None:
            self._dataset = found = self._read()
            self._facts = (found.input_shape, found.classes, len(found.test_y), found.no_ids)
            self._columns = found.columns
        return self._dataset

    def shape(self, slot: int = 0) -> tuple[Shape, int]:
        """(input shape, classes) of the data set, as the slot sees it. DataError if this node does not have it."""
        whole, classes, *_ = self._known()
        return self._job.data.view(slot).shape(whole), classes

    def examples(self) -> ExampleSet:
        """Form and numbers of the data set, before any view."""
        if self._examples is None:
            self._examples = examples_of(self.dataset(), self._job.data)
        return self._examples

    def refresh(self) -> None:
        """Read the training rows again when they are asked for: the files may have more of them now."""
        self._dataset = None
        self._rows = {key: rows for key, rows in self._rows.items() if key[0] != "train"}

    def use(self, inputs: Inputs) -> None:
        """Scale all rows as the job says."""
        if inputs != self._told:
            self._told, self._scales = inputs, {}
            self._rows = {
                key: self._scaled(rows.x, rows.y, key[1]) if rows.raw is None else self._examples_of(rows.raw, rows.y.numpy(), key[1])
                for key, rows in self._rows.items()
                if self._has_columns()
            }

    def assign(self, slots: Collection[int], roster_size: int) -> None:
        """Drop rows of other slots; of all slots if the roster has another size. Views of the test part stay: the root rates with all of them."""
        if roster_size != self._roster_size:
            self._roster_size, self._parts = roster_size, None
            slots = ()
        stay, viewed = {-1, *slots}, bool(self._job.data.views) and not self._job.data.local
        self._rows = {key: rows for key, rows in self._rows.items() if key[1] in stay or (viewed and key[0] == "held")}
        self._ids = {slot: ids for slot, ids in self._ids.items() if slot in stay}

    def keep(self, slots: Collection[int], test: bool) -> None:
        """Rows of these slots, and of the test part; then the data set is let go."""
        dataset, data = self.dataset(), self._job.data
        if slots and self._parts is None and not (data.local or data.views):
            self._parts = partition(dataset.train_y, max(1, self._roster_size), data.partition, self._job.seed)
        shared = bool(data.views) and not data.local
        viewed = range(len(data.views)) if test and not self._mixed() else [slot for slot in slots if slot < len(data.views)]
        tests = {slot: self._seen(slot, dataset.test_x, dataset.test_ids) for slot in viewed if shared}
        empty: Examples | None = None  # one for all slots
        for slot in sorted(slots):
            train, held = self._split(slot, dataset)
            x, y = self._seen(slot, dataset.train_x, dataset.ids) if data.views else dataset.train_x, dataset.train_y
            if not (dataset.columns or data.views) and (data.local or len(slots) == self._roster_size):  # otherwise a copy lets the rest go
                x = by_index(x)
            parts = ((x, y), (tests[slot], dataset.test_y)) if shared else ((x[train], y[train]), (x[held], y[held]))
            for part, rows in zip(("train", "held"), parts, strict=True):
                if len(rows[1]) or data.views:
                    self._rows[part, slot] = self._examples_of(*rows, slot)
                else:
                    self._rows[part, slot] = empty = self._examples_of(*rows, slot) if empty is None else empty
            if self.captured is not None:
                self._rows["train", slot] = self._with_captured(self._rows["train", slot], self.captured, slot)
            if dataset.ids is not None:
                ids = dataset.ids[train]
                order = np.argsort(ids)
                self._ids[slot] = ids[order], order
        if test and not self._mixed():
            x, y = dataset.test_x, dataset.test_y
            if data.views:
                x, y = np.concatenate(list(tests.values())), np.concatenate([y] * len(tests))
            self._rows["test", -1] = self._examples_of(x, y, -1)
        if dataset.public_x is not None:
            self._rows["public", -1] = self._examples_of(dataset.public_x, np.zeros(len(dataset.public_x), np.int64), -1)
        self._dataset = None

    def _with_captured(self, old: Examples, new: Dataset, slot: int) -> Examples:
        x = encoded_rows(new.columns, new.columns, new.train_x) if new.columns else new.train_x
        both = joined_rows(old.x if isinstance(old.x, LazyRows) else old.x.numpy(), x)
        return self._scaled(both, torch.cat([old.y, _tensor(new.train_y)]), slot)

    def _part(self, part: str, slot: int) -> Examples:
        if (part, slot) not in self._rows:
            self.keep({slot} if slot >= 0 else set(), test=part == "test")
        return self._rows[part, slot]

    def _known(self) -> tuple[Shape, int, int, str | None]:
        if self._facts is None:
            self.dataset()
        assert self._facts is not None
        return self._facts

    def _mixed(self) -> str | None:
        """The views' channels if their shapes differ, for a person; None if not."""
        return unequal(self._job.data.seen, self._known()[0])

    def _numbers(self, slot: int) -> tuple[Index, Index]:
        self.train(slot)
        if slot not in self._ids:
            raise self._without_ids()
        return self._ids[slot]

    def _without_ids(self) -> DataError:
        why = self._known()[3] or "name their column or array with data.id"
        return DataError(f"data set {self._job.data.name}: its rows have no ids, by which nodes recognise the same example: {why}")

    def _seen(self, slot: int, x: Index, ids: Index | None) -> Index:
        """Rows of the data set in the slot's view."""
        if ids is None:
            raise self._without_ids()
        return seen(x, ids, self._job.data.view(slot), "view", self._job.seed, list(self._job.data.views)[slot])

    def _split(self, slot: int, dataset: Dataset) -> tuple[Index, Index]:
        """(training rows, held-out rows) of a slot; at least one row trains."""
        if self.divided:
            return self.divided[slot]
        parts = self._job.data.views or self._parts
        if parts is not None and slot >= len(parts):
            raise OpError(f"slot {slot} is not in the job's roster of {len(parts)}")
        rows = np.arange(len(dataset.train_y)) if self._parts is None else self._parts[slot]
        if not self._withholds:
            return rows, rows[:0]
        if dataset.train_spans is not None:
            return slot_by_time(dataset, rows, self._job.evaluation.holdout)
        held = min(len(rows) - 1, max(1, round(self._job.evaluation.holdout * len(rows))))
        if self._job.evaluates_privately and self._job.data.local:  # see `fog_learning.data.private_sets.in_hash_order`
            return rows[held:], rows[:held]
        shuffled = stream("holdout", self._job.seed, slot).permutation(rows)
        return np.sort(shuffled[held:]), np.sort(shuffled[:held])

    def _examples_of(self, x: Index, y: Index, slot: int) -> Examples:
        if not self._has_columns():
            raise DataError(
                public(
                    f"the columns of data set {self._job.data.name} are not of the kinds with which the job began: either its files have changed, or "
                    "the coordinator is too old for words, booleans, times and data.missing"
                )
            )
        raw = x if self._columns and self._told is None else None
        if self._columns:
            x = trial_rows(self._columns, x) if self._told is None else encoded_rows(self._told.columns or (), self._columns, x, x.dtype)
        inputs, targets = x if isinstance(x, LazyRows) else _tensor(x), _tensor(y)
        examples = self._scaled(inputs, targets, slot)
        examples.raw = raw
        return examples

    def _has_columns(self) -> bool:
        """Whether the rows here have the kinds of columns that the job expects, as far as it has told them."""
        return self._told is None or [each.kind for each in self._told.columns or ()] == [each.kind for each in self._columns]

    def _scaled(self, x: Tensor | LazyRows, y: Tensor, slot: int) -> Examples:
        """slot: whose view the rows are; -1: all views, one after another."""
        dtype = _tensor(np.empty(0, x.dtype)).dtype if isinstance(x, LazyRows) else x.dtype
        kind = (dtype, x.ndim, y.dtype, y.dim())
        if (known := self._scales.get(kind)) is not None:
            return Examples(x, y, known[0], known[1], self._device.dtype, known[2], self._device.place)
        told, job, data = self._told or inputs_of(self._job.data, [replace(self.examples(), columns=UNSET)]), self._device, self._job.data
        scale = Scale(told.shift, told.divide) if told.shift else own_scale(self.examples())
        views = list(data.seen.values()) if slot < 0 and data.views else [data.view(slot)]
        shift, divide = (_columns([view.of(values) for view in views], x, exact(dtype, job.dtype)) for values in (scale.shift, scale.divide))
        of_targets = (told.target_shift, told.target_divide) if told.target_shift else ((0.0,), (1.0,))
        targets = (_column(of_targets[0], y, torch.float64), _column(of_targets[1], y, torch.float64)) if y.is_floating_point() else None
        if not data.views:
            self._scales[kind] = shift, divide, targets
        return Examples(x, y, shift, divide, job.dtype, targets, job.place)


def _tensor(x: Index) -> Tensor:
    return torch.from_numpy(x if x.flags.writeable else x.copy())


def _columns(views: Sequence[Sequence[float]], rows: Tensor | LazyRows, dtype: torch.dtype) -> Tensor:
    """As _column, for rows in several views one after another: one for all rows if the views agree, otherwise one per row."""
    if all(values == views[0] for values in views):
        return _column(views[0], rows, dtype)
    return torch.stack([_column(values, rows, dtype) for values in views]).repeat_interleave(len(rows) // len(views), 0)


def _column(values: Sequence[float], rows: Tensor | LazyRows, dtype: torch.dtype) -> Tensor:
    """One value per channel or feature, in the shape in which it meets `rows`."""
    return torch.tensor(values, dtype=dtype).reshape(-1, *(1,) * (rows.ndim - 2))
