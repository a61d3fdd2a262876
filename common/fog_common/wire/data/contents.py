"""What a data set on a node holds, as its agent announces it to the coordinator for display to operators."""

from __future__ import annotations

from msgspec import UNSET, Struct, UnsetType

from fog_common.wire.types import Dims, ItemsBy, Names, NonNegativeInt, ShortStr, Text, Texts


class DatasetContents(Struct, frozen=True):
    """What a data set on a node holds, as the agent found it by reading the files when it started."""

    name: Text
    rows: NonNegativeInt = 0
    """The number of training rows. `test_rows` counts the held-out ones."""
    test_rows: NonNegativeInt = 0
    shape: Dims = ()
    """The shape of one example."""
    classes: NonNegativeInt = 0
    counts: ItemsBy[Text, NonNegativeInt] = {}
    """The number of rows in each of the first few classes."""
    columns: Names = ()
    """The first few column names, if the data set is a table."""
    notes: Texts = ()
    """Further remarks for the user."""
    problem: Text = ""
    """The first error in reading the data set."""
    open: bool = False
    """Whether `problem` only means that the contents are unknown, for example because the files can be read in several
    ways. A job that specifies how to read them can still use the data set.
    """
    has_boxes: bool | UnsetType = UNSET
    """Whether the rows are photos with boxes around their objects. `counts` then counts boxes."""
    kind: ShortStr | UnsetType = UNSET
    """One of `photos`, `sounds`, `arrays` and `table`. It may be known in spite of a `problem`."""
    labels: ShortStr | UnsetType = UNSET
    """What the training examples are labelled with: `classes`, `numbers`, `boxes` or `none`. A job decides that for a
    table.
    """

    @property
    def text(self) -> str:
        """The description as one line for the user."""
        return "; ".join((f"{self.name}: {self.problem or self._summary()}", *self.notes))

    def _summary(self) -> str:
        counts = ", ".join(f"{name}: {count}" for name, count in self.counts.items())
        if self.classes > len(self.counts):
            counts += " …"
        if self.has_boxes:
            photos = f"{self.rows} training and {self.test_rows} test photos with boxes, {self.classes} classes"
            return f"{photos} (boxes of {counts})" if self.counts else photos
        has_more_columns = len(self.shape) == 1 and self.shape[0] > len(self.columns)
        ellipsis = " …" if has_more_columns else ""
        columns = f", columns {', '.join(self.columns)}{ellipsis}" if self.columns else ""
        rows = f"{self.rows} training and {self.test_rows} test samples"
        summary = f"{rows}, shape {list(self.shape)}{columns}, {self.classes} classes"
        return f"{summary} ({counts})" if self.counts else summary
