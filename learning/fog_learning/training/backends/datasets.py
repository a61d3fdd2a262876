"""Gives a node, or a simulation of many nodes, the rows of each slot.

Most jobs have one data set, which is partitioned over the slots. With `data.views`, each slot instead has its own
features of the same examples, and may read them from another data set.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from msgspec.structs import replace
from torch import Tensor

from fog_common.wire.data.inputs import Inputs
from fog_learning.data import Dataset
from fog_learning.job.sections import Data, JobFile
from fog_learning.models.layers import Shape
from fog_learning.training.backends.device import Device
from fog_learning.training.backends.file_rows import Index
from fog_learning.training.backends.row_sources import Examples, TensorRows


class NodeRows:
    """Gives access to rows by slot, and forwards each call to the TensorRows of the data set that the slot uses.

    `roster_size` is the number of slots in the job. `read_dataset` loads the data set that a `data` section of the
    job's file names, with the job's row limits applied. With `holds_out_rows`, each slot sets rows aside if the job
    evaluates on the nodes.
    """

    def __init__(
        self,
        job: JobFile,
        roster_size: int,
        device: Device,
        read_dataset: Callable[[Data], Dataset],
        holds_out_rows: bool = True,
    ) -> None:

        def rows(data: Data) -> TensorRows:
            return TensorRows(replace(job, data=data), roster_size, device, lambda: read_dataset(data), holds_out_rows)

        self.main = rows(job.data)
        """The rows of the job's main data set, `data.name`."""
        view_sections = [job.data.for_slot(slot) for slot in range(len(job.data.views))]
        self._rows_by_dataset = {
            job.data.name: self.main,
            **{data.name: rows(data) for data in view_sections if data.name != job.data.name},
        }
        self._rows_by_slot = {slot: self._rows_by_dataset[data.name] for slot, data in enumerate(view_sections)}

    def for_slot(self, slot: int) -> TensorRows:
        return self._rows_by_slot.get(slot, self.main)

    def slots_by_dataset(self, slots: Collection[int]) -> dict[str, tuple[TensorRows, set[int]]]:
        """Map each data set in use to its rows and to those of `slots` that use it.

        The main data set comes first, under the name ''. It is the only entry if `slots` is empty.
        """
        slots_by_name = {
            name: {slot for slot in slots if self.for_slot(slot) is rows}
            for name, rows in self._rows_by_dataset.items()
        }
        return {
            "" if rows is self.main else name: (rows, slots_by_name[name])
            for name, rows in self._rows_by_dataset.items()
            if slots_by_name[name] or (not slots and rows is self.main)
        }

    def train(self, slot: int) -> Examples:
        return self.for_slot(slot).train(slot)

    def held_out(self, slot: int) -> Examples:
        return self.for_slot(slot).held_out(slot)

    def ids(self, slot: int) -> Tensor:
        return self.for_slot(slot).ids(slot)

    def find_by_ids(self, slot: int, ids: Index) -> tuple[Index, Index]:
        return self.for_slot(slot).find_by_ids(slot, ids)

    def shape(self, slot: int = 0) -> tuple[Shape, int]:
        """Return the shape of one input, and the number of classes."""
        return self.for_slot(slot).shape(slot)

    def test(self) -> Examples:
        return self.main.test()

    def public(self) -> Examples:
        """Return the unlabelled rows that every node has, for distillation."""
        return self.main.public()

    def test_count(self) -> int:
        return self.main.test_count()

    def apply_inputs(self, inputs: Inputs) -> None:
        """Normalise all rows by the scale in `inputs`, the description of the inputs that all nodes share."""
        for name, rows in self._rows_by_dataset.items():
            if (dataset_inputs := inputs.for_dataset("" if rows is self.main else name)) is not None:
                rows.apply_inputs(dataset_inputs)

    def assign(self, slots: Collection[int], roster_size: int) -> None:
        """Set which of the job's `roster_size` slots this node holds."""
        for rows in self._rows_by_dataset.values():
            rows.assign(slots, roster_size)
