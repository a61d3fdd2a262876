"""The data sets of one node, or of a simulated fleet: most jobs have one, sources may see others (`data.views`)."""

from __future__ import annotations

from collections.abc import Callable, Collection

from msgspec.structs import replace
from torch import Tensor

from fog_common.wire.data.inputs import Inputs
from fog_learning.data import Dataset
from fog_learning.job.sections import Data, JobFile
from fog_learning.models.layers import Shape
from fog_learning.training.backends.device import Device
from fog_learning.training.backends.row_sources import Examples, FileRows, Index


class NodeRows:
    """Rows by slot: those of the data set that its source sees. read: the data set that a `data` section names, as the job limits it."""

    def __init__(self, job: JobFile, roster_size: int, device: Device, read: Callable[[Data], Dataset], withholds: bool = True) -> None:
        """withholds: as of FileRows."""

        def rows(data: Data) -> FileRows:
            return FileRows(replace(job, data=data), roster_size, device, lambda: read(data), withholds)

        self.main = rows(job.data)
        """Those of the job's `data.name`."""
        named = [job.data.of(slot) for slot in range(len(job.data.views))]
        self._sets = {job.data.name: self.main, **{data.name: rows(data) for data in named if data.name != job.data.name}}
        self._by_slot = {slot: self._sets[data.name] for slot, data in enumerate(named)}

    def of(self, slot: int) -> FileRows:
        return self._by_slot.get(slot, self.main)

    def seen(self, slots: Collection[int]) -> dict[str, tuple[FileRows, set[int]]]:
        """Name of a data set -> (its rows, those of the slots that see it); '' for the job's `data.name`, which comes first, and without slots."""
        found = {name: {slot for slot in slots if self.of(slot) is rows} for name, rows in self._sets.items()}
        return {
            "" if rows is self.main else name: (rows, found[name])
            for name, rows in self._sets.items()
            if found[name] or (not slots and rows is self.main)
        }

    def train(self, slot: int) -> Examples:
        return self.of(slot).train(slot)

    def held(self, slot: int) -> Examples:
        return self.of(slot).held(slot)

    def ids(self, slot: int) -> Tensor:
        return self.of(slot).ids(slot)

    def find(self, slot: int, ids: Index) -> tuple[Index, Index]:
        return self.of(slot).find(slot, ids)

    def shape(self, slot: int = 0) -> tuple[Shape, int]:
        return self.of(slot).shape(slot)

    def test(self) -> Examples:
        return self.main.test()

    def public(self) -> Examples:
        return self.main.public()

    def test_count(self) -> int:
        return self.main.test_count()

    def use(self, inputs: Inputs) -> None:
        """Scale all rows as the job says."""
        for name, rows in self._sets.items():
            if (own := inputs.of("" if rows is self.main else name)) is not None:
                rows.use(own)

    def assign(self, slots: Collection[int], roster_size: int) -> None:
        for rows in self._sets.values():
            rows.assign(slots, roster_size)
