"""Reads a node's rows from its files, and divides them into slots and held-out parts. Needs no torch.

Usually the slots partition one data set. With `data.local`, each node has its own files instead. With `data.views`,
every slot has all examples, but sees only its view of them, such as some of the channels.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any, Generic, NamedTuple, Protocol, TypeAlias, TypeVar

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.disclosure import public
from fog_common.errors import OpError
from fog_common.wire.data.inputs import ExampleSummary, InputColumn, Inputs, Scale
from fog_learning.data import DataError, Dataset, partition
from fog_learning.data.job_options import load_options
from fog_learning.data.lazy import LazyRows, concatenate_lazily, lazy_if_large
from fog_learning.data.moments import describe_examples
from fog_learning.data.random_streams import stream
from fog_learning.data.recording_holdout import split_by_recording
from fog_learning.data.scaling import IDENTITY_SCALE, derive_model_inputs, local_scale
from fog_learning.data.series.holdout import split_slot_by_time
from fog_learning.data.splits.views import apply_view
from fog_learning.data.tables.encoding import dry_run_rows, encode_raw_rows
from fog_learning.data.tables.file_order import file_order
from fog_learning.data.train_test import split_for_evaluation, split_slot_by_group
from fog_learning.job.sections import JobFile
from fog_learning.job.views import describe_shape_mismatch
from fog_learning.models.layers import Shape

Index: TypeAlias = np.ndarray[Any, Any]
"""A numpy array, which holds row indices unless its name says otherwise."""


class StoredRows(Protocol):
    """Rows with their scaling, in the form that a backend computes on."""

    raw_rows: Index | None
    """The rows of a table whose columns, such as words, cannot be encoded until the nodes have agreed on a vocabulary."""

    def __len__(self) -> int: ...

    def stored(self) -> tuple[Index | LazyRows, Index]:
        """Return the unscaled inputs and targets, without copying them."""
        ...


Rows = TypeVar("Rows", bound=StoredRows)


class _DatasetFacts(NamedTuple):
    """What is remembered of a data set after its rows have been released."""

    input_shape: Shape
    classes: int
    test_rows: int
    no_ids_reason: str | None


class FileRows(ABC, Generic[Rows]):
    """The rows of one data set that this node reads from its files.

    `roster_size` is the number of slots in the whole job. `read_dataset` loads the data set with the job's limits
    applied. With `holds_out_rows`, each slot sets rows aside if the job uses federated evaluation.

    The data set is loaded on demand. `retain_rows` keeps the parts that this node needs and releases the rest. Parts
    are stored under (name, slot): "train" and "held" (held out) for each slot, and "test" and "public" under slot -1.
    Asking for a missing part reads the data set again.

    When the job begins, all nodes agree on the scale and column encoding of the model's inputs (`Inputs`). Until
    `apply_inputs` supplies them, rows are scaled by their local statistics.
    """

    def __init__(
        self,
        job: JobFile,
        roster_size: int,
        read_dataset: Callable[[], Dataset],
        holds_out_rows: bool = True,
    ) -> None:
        self._job = job
        self._roster_size = roster_size
        self._read_dataset = read_dataset
        self._holds_out_rows = holds_out_rows and job.evaluation.where == "federated" and not job.data.views
        self._has_shared_views = bool(job.data.views) and not job.data.local  # all views are of one data set
        self._dataset: Dataset | None = None
        self._dataset_facts: _DatasetFacts | None = None
        self._example_summary: ExampleSummary | None = None
        self.job_inputs: Inputs | None = None
        """The inputs on which the nodes have agreed, or None before the job begins."""
        self._columns: tuple[InputColumn, ...] = ()
        """The columns of the data set when it was last read."""
        self._partition: list[Index] | None = None
        self.custom_split: Sequence[tuple[Index, Index]] = ()
        """Each slot's (training rows, held-out rows), for an experiment that splits the data itself. If it is empty,
        the job's settings apply.
        """
        self.captured: Dataset | None = None
        """Examples that were recorded while serving, to add to each slot's training rows. Set after `apply_inputs`."""
        self.machines: dict[int, Index] = {}
        """For windows, the number of the machine of each of a slot's training rows."""
        self._rows: dict[tuple[str, int], Rows] = {}
        self._ids: dict[int, tuple[Index, Index]] = {}
        """For each slot whose rows have ids: the sorted ids of its training rows, and the matching row indices."""

    def train(self, slot: int) -> Rows:
        return self._get_part("train", slot)

    def held_out(self, slot: int) -> Rows:
        """Return the slot's held-out rows, which are empty unless evaluation is federated.

        With views, they are the data set's test part in the slot's view. A node with its own files also evaluates on
        their test part, if they have one.
        """
        return self._get_part("held", slot)

    def test(self) -> Rows:
        """Return the data set's test part, once for each view. Raises DataError if the views differ in shape."""
        if mismatch := self._view_shape_mismatch():
            raise DataError(
                f"data.views: the examples of the views have different shapes ({mismatch}), "
                "so no single model can be evaluated on all of them"
            )
        return self._get_part("test", -1)

    def public(self) -> Rows:
        """Return the unlabelled rows that all nodes have. The job must set `data.public`. Their labels are set to 0."""
        return self._get_part("public", -1)

    def test_count(self) -> int:
        """Return the number of test rows, summed over all views."""
        return self._get_dataset_facts().test_rows * max(1, len(self._job.data.views))

    def find_by_ids(self, slot: int, ids: Index) -> tuple[Index, Index]:
        """Return the indices of the slot's training rows with these ids, and a mask of the ids that it has."""
        slot_ids, rows = self._id_index(slot)
        positions = np.minimum(np.searchsorted(slot_ids, ids), len(slot_ids) - 1)
        is_present = slot_ids[positions] == ids
        return rows[positions[is_present]], is_present

    def dataset(self) -> Dataset:
        """Return the full data set, which stays cached until `retain_rows`. Raises DataError if the node lacks it."""
        if self._dataset is None:
            self._dataset = dataset = self._read_dataset()
            self._dataset_facts = _DatasetFacts(
                dataset.input_shape, dataset.classes, len(dataset.test_y), dataset.no_ids_reason
            )
            self._columns = dataset.columns
        return self._dataset

    def shape(self, slot: int = 0) -> tuple[Shape, int]:
        """Return the input shape in the slot's view, and the class count. Raises DataError without the data set."""
        facts = self._get_dataset_facts()
        return self._job.data.view(slot).shape(facts.input_shape), facts.classes

    def examples(self) -> ExampleSummary:
        """Return a summary of the data set's shape and statistics, before any view is applied."""
        if self._example_summary is None:
            dataset, data = self.dataset(), self._job.data
            order = file_order(Path(dataset.origin), load_options(self._job, data), dataset.features)
            self._example_summary = replace(describe_examples(dataset, data), file_order=order or UNSET)
        return self._example_summary

    def refresh(self) -> None:
        """Drop the cached training rows, so that the next access picks up rows that were added to the files."""
        self._dataset = None
        self._rows = {(part, slot): rows for (part, slot), rows in self._rows.items() if part != "train"}

    def apply_inputs(self, inputs: Inputs) -> None:
        """Apply the job's agreed scale and column encoding to all rows."""
        if inputs != self.job_inputs:
            self.job_inputs = inputs
            self._rows = {
                (part, slot): self._with_job_inputs(rows, slot)
                for (part, slot), rows in self._rows.items()
                if self._has_expected_columns()
            }

    def assign(self, slots: Collection[int], roster_size: int) -> None:
        """Drop the rows of slots that are not in `slots`, or of all slots if the number of slots has changed.

        The views of the test part are kept, because central evaluation uses all of them.
        """
        if roster_size != self._roster_size:
            self._roster_size = roster_size
            self._partition = None
            slots = ()
        retained_slots = {-1, *slots}
        self._rows = {
            (part, slot): rows
            for (part, slot), rows in self._rows.items()
            if slot in retained_slots or (self._has_shared_views and part == "held")
        }
        self._ids = {slot: ids for slot, ids in self._ids.items() if slot in retained_slots}

    def retain_rows(self, slots: Collection[int], test: bool) -> None:
        """Keep the rows of these slots, and the test part if `test` is set. Then release the data set."""
        dataset = self.dataset()
        data = self._job.data
        if slots and self._partition is None and not (data.local or data.views):
            self._partition = partition(dataset.train_y, max(1, self._roster_size), data.partition, self._job.seed)
        keeps_test = test and not self._view_shape_mismatch()
        view_slots = [slot for slot in range(len(data.views)) if keeps_test or slot in slots]
        test_x_by_slot = {
            slot: self._rows_in_view(slot, dataset.test_x, dataset.test_ids)
            for slot in view_slots
            if self._has_shared_views
        }
        empty: Rows | None = None  # shared by all slots that have no held-out rows
        for slot in sorted(slots):
            train, held_out = self._split_train_holdout(slot, dataset)
            x = self._rows_in_view(slot, dataset.train_x, dataset.ids) if data.views else dataset.train_x
            y = dataset.train_y
            # If this node keeps all rows anyway, refer to them lazily. Otherwise copy them, so the rest can be freed.
            if not (dataset.columns or data.views) and (data.local or len(slots) == self._roster_size):
                x = lazy_if_large(x)
            if self._has_shared_views:
                parts = {"train": (x, y), "held": (test_x_by_slot[slot], dataset.test_y)}
            elif self._evaluates_on_test_part(dataset):
                parts = {"train": (x[train], y[train]), "held": (dataset.test_x, dataset.test_y)}
            else:
                parts = {"train": (x[train], y[train]), "held": (x[held_out], y[held_out])}
            for part, (part_x, part_y) in parts.items():
                if len(part_y) or data.views:
                    self._rows[part, slot] = self._build_examples(part_x, part_y, slot)
                else:
                    if empty is None:
                        empty = self._build_examples(part_x, part_y, slot)
                    self._rows[part, slot] = empty
            if self.captured is not None:
                self._rows["train", slot] = self._with_captured(self._rows["train", slot], self.captured, slot)
            if dataset.train_spans is not None and dataset.group_machines:
                self.machines[slot] = np.array(dataset.group_machines)[dataset.train_spans[train, 0]]
            if dataset.ids is not None:
                ids = dataset.ids[train]
                order = np.argsort(ids)
                self._ids[slot] = ids[order], order
        if keeps_test:
            x, y = dataset.test_x, dataset.test_y
            if data.views:
                x, y = np.concatenate(list(test_x_by_slot.values())), np.concatenate([y] * len(test_x_by_slot))
            self._rows["test", -1] = self._build_examples(x, y, -1)
        if dataset.public_x is not None:
            self._rows["public", -1] = self._build_examples(
                dataset.public_x, np.zeros(len(dataset.public_x), np.int64), -1
            )
        self._dataset = None

    def _with_job_inputs(self, rows: Rows, slot: int) -> Rows:
        x, y = rows.stored()
        if rows.raw_rows is None:
            return self._attach_scale(x, y, slot)
        return self._build_examples(rows.raw_rows, y, slot)

    def _with_captured(self, old: Rows, captured: Dataset, slot: int) -> Rows:
        x = captured.train_x
        if captured.columns:
            x = encode_raw_rows(captured.columns, captured.columns, x)
        old_x, old_y = old.stored()
        return self._attach_scale(concatenate_lazily(old_x, x), np.concatenate([old_y, captured.train_y]), slot)

    def _get_part(self, part: str, slot: int) -> Rows:
        if (part, slot) not in self._rows:
            self.retain_rows({slot} if slot >= 0 else set(), test=part == "test")
        return self._rows[part, slot]

    def _get_dataset_facts(self) -> _DatasetFacts:
        if self._dataset_facts is None:
            self.dataset()
        assert self._dataset_facts is not None
        return self._dataset_facts

    def _view_shape_mismatch(self) -> str | None:
        """Describe the views for an error message if their shapes differ. Otherwise return None."""
        return describe_shape_mismatch(self._job.data.resolved_views, self._get_dataset_facts().input_shape)

    def _id_index(self, slot: int) -> tuple[Index, Index]:
        self.train(slot)
        if slot not in self._ids:
            raise self._missing_ids_error()
        return self._ids[slot]

    def _missing_ids_error(self) -> DataError:
        reason = self._get_dataset_facts().no_ids_reason or "name their column or array with data.id"
        return DataError(
            f"data set {self._job.data.name}: its rows have no ids, by which nodes recognise the same example: {reason}"
        )

    def _rows_in_view(self, slot: int, x: Index, ids: Index | None) -> Index:
        """Apply the slot's view to rows of the data set."""
        if ids is None:
            raise self._missing_ids_error()
        # The last three arguments seed the view's random transform.
        return apply_view(x, ids, self._job.data.view(slot), "view", self._job.seed, list(self._job.data.views)[slot])

    def _evaluates_on_test_part(self, dataset: Dataset) -> bool:
        """Whether the test part of this node's files takes the place of held-out rows."""
        splits_rows = self._holds_out_rows and not self.custom_split
        return splits_rows and self._job.evaluates_on_local_test_part and len(dataset.test_y) > 0

    def _split_train_holdout(self, slot: int, dataset: Dataset) -> tuple[Index, Index]:
        """Return the indices of a slot's training rows and held-out rows. At least one row is left for training."""
        if self.custom_split:
            return self.custom_split[slot]
        parts = self._job.data.views or self._partition
        if parts is not None and slot >= len(parts):
            raise OpError(f"slot {slot} is not in the job's roster of {len(parts)}")
        rows = np.arange(len(dataset.train_y)) if self._partition is None else self._partition[slot]
        if not self._holds_out_rows or self._evaluates_on_test_part(dataset):
            return rows, rows[:0]
        share = self._job.evaluation.holdout
        if dataset.train_spans is not None:  # the examples are windows of time series
            train, held_out = split_slot_by_time(dataset, rows, share)
            if self._job.uses_all_local_rows and not len(held_out):
                reason = "all windows overlap, so none can be held out; lower data.windows.length"
                raise DataError(public(f"data set {dataset.name}: {reason}"))
            return train, held_out
        if self._job.uses_all_local_rows:
            return split_for_evaluation(dataset, share)
        holdout_count = min(len(rows) - 1, max(1, round(share * len(rows))))
        # Under differential privacy, no row may influence which others are held out. The rows were therefore loaded
        # in the order of their hashes (`load_in_hash_order`), and the first ones are taken.
        if self._job.evaluates_privately and self._job.data.local:
            return rows[holdout_count:], rows[:holdout_count]
        if (by_recording := split_by_recording(dataset, rows, share)) is not None:
            return by_recording
        if not self._job.privacy.dp and (by_group := split_slot_by_group(dataset, rows, share)):
            return by_group
        shuffled = stream("holdout", self._job.seed, slot).permutation(rows)
        return np.sort(shuffled[holdout_count:]), np.sort(shuffled[:holdout_count])

    def _build_examples(self, x: Index, y: Index, slot: int) -> Rows:
        if not self._has_expected_columns():
            raise DataError(
                # `public` here marks a text that reveals nothing of the data, so that it may leave the node.
                public(
                    f"the columns of data set {self._job.data.name} are not of the kinds with which the job began: "
                    "its files have changed"
                )
            )
        raw = None
        if self._columns and self.job_inputs is not None:
            x = encode_raw_rows(self.job_inputs.columns or (), self._columns, x, x.dtype)
        elif self._columns:
            raw, x = x, dry_run_rows(self._columns, x)  # zeros in place of words, times and missing values
        examples = self._attach_scale(x, y, slot)
        examples.raw_rows = raw
        return examples

    def _has_expected_columns(self) -> bool:
        """Whether the local columns are of the kinds that the job expects. True until the job's inputs arrive."""
        if self.job_inputs is None:
            return True
        expected_kinds = [column.kind for column in self.job_inputs.columns or ()]
        return expected_kinds == [column.kind for column in self._columns]

    def _scales_in_use(self) -> tuple[Scale, Scale]:
        """Return the scales of the inputs and of a regression's targets."""
        # Until the job's inputs arrive, derive them from this node's summary alone.
        job_inputs = self.job_inputs or derive_model_inputs(self._job.data, [replace(self.examples(), columns=UNSET)])
        scale = Scale(job_inputs.shift, job_inputs.divide) if job_inputs.shift else local_scale(self.examples())
        if not job_inputs.target_shift:
            return scale, IDENTITY_SCALE
        return scale, Scale(job_inputs.target_shift, job_inputs.target_divide)

    @abstractmethod
    def _attach_scale(self, x: Index | LazyRows, y: Index, slot: int) -> Rows:
        """Wrap rows with the scale of the slot's view. Slot -1 means all views, concatenated."""
