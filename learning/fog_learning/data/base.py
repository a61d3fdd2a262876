"""The `Dataset` that every loader returns, and the `LoadOptions` that tell a loader how to read the files.

A loader reads one file format, such as CSV, npz or folders of images, on the node that holds the data. "Format version
1" is the layout of the trained models that foglearn saved before release 0.1.0.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import TYPE_CHECKING, Literal

from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import ColumnKind, InputColumn, Scale
from fog_common.wire.data.media import ImageInput, SoundInput, TextInput
from fog_common.wire.data.windows import Windowing
from fog_learning.data.box_targets import label_classes, label_map_shape
from fog_learning.data.errors import AmbiguousDataError as AmbiguousDataError  # noqa: PLC0414
from fog_learning.data.errors import DataError as DataError  # noqa: PLC0414
from fog_learning.data.errors import NoData as NoData  # noqa: PLC0414
from fog_learning.data.random_streams import stream
from fog_learning.job.images import ImageSection
from fog_learning.job.table_format import TableFormat

if TYPE_CHECKING:
    from fog_learning.array_type import Array


@dataclass(frozen=True, slots=True)
class LoadOptions:
    """The settings of a job that decide how a data set is read: its label, its features and its format."""

    label: str | None = None
    """The column or array to predict. If None, a conventional name such as `label` is used, provided only one is
    present.
    """
    features: tuple[str, ...] = ()
    """The feature columns, in the model's order. If empty, all other columns are used, in the natural order of their
    names.
    """
    ignore: tuple[str, ...] = ()
    """Names of columns that are left out."""
    regression: bool = False
    """The labels are numbers to be predicted, not classes."""
    id: str | None = None
    """The column or array that holds the row ids. If None, one called `id` is used."""
    use_all_columns: bool = False
    """Whether every column but the label is a feature, in file order. If several columns have a conventional label
    name, the label is the one whose name comes first in the loader's list of such names.
    """
    _: KW_ONLY
    by_position: bool = False
    """Whether a trained model without `features` takes a table's columns in file order, as in format version 1."""
    with_ids: bool = True
    """Whether to read the ids of arrays and images. Format version 1 did not."""
    labelled: bool = True
    """Whether the rows need labels. If not, every row gets class 0, and those that are marked as faults are left out."""
    keeps_test_faults: bool = False
    """Whether the test part keeps its folders of faults, because the model sets no threshold by it."""
    boxes: bool = False
    """Whether the labels are boxes around the objects in photos."""
    label_maps: bool = False
    """Whether each token or pixel may have a label."""
    missing: Literal["refuse", "drop", "keep"] = "refuse"
    """What happens to a row of a table that lacks a value; with `keep` the value is NaN."""
    kinds: tuple[tuple[str, ColumnKind], ...] = ()
    """Pairs of name and kind for the feature columns whose kind the job declares. The others are inferred."""
    format: TableFormat = field(default=TableFormat())
    """How the files of a table are written."""
    windows: Windowing | None = None
    """How the rows of a time series are cut into windows. If None, each row is one example."""
    image: ImageSection = field(default=ImageSection())
    """The job's `data.image`, which says how image files are resized, augmented and cached."""
    caches_images: bool = True
    """Whether decoded images stay in memory, up to `image.cache_mb`."""
    image_input: ImageInput | None = None
    """The image format that the model requires. It overrides the size and the fit (crop, pad or stretch) in `image`."""
    input_shape: tuple[int, ...] = ()
    """The job's `model.input_shape`, to which images are resized and recordings are cut."""
    read_mode: Literal["whole", "lazy", "headers"] = "whole"
    """How much is read at once. `whole` loads everything into memory. With `lazy`, images and large arrays may come as
    `LazyRows`, which are read on demand. With `headers` their content is not even checked, and only their shape is
    usable.
    """
    hold_out_test: bool = True
    """Whether to hold out test rows if the files have no test part. If not, the test part is empty."""
    private: bool = False
    """Whether the rows must stay on the node. Column names do leave it, so a table whose header may really be a data
    row is refused unless `features` names the columns.
    """
    splits_by_id: bool = False
    """Whether only a row's id may decide if it is held out, as with views, whose nodes must all choose the same."""
    conventions: TableConventions | None = None
    """What a trained model remembers of its training tables, or None when reading for training."""


@dataclass(frozen=True, slots=True)
class Dataset:
    """A data set, divided into a training part and a test part.

    The `x` arrays have shape (rows, *input_shape) with channels first. They keep the stored dtype, since uint8 takes a
    quarter of the memory of float32. The `y` arrays hold either int64 class indices in 0..classes-1, or float64
    regression targets of shape (rows,) or (rows, classes), or label maps (see `labels`), or boxes. Boxes are an array of
    objects, with a float32 array (objects, 5) for each photo: its edges (left, top, right, bottom) in fractions of x,
    and the class index.

    Raises:
        DataError: The arrays do not match each other, or hold NaN or infinity.
    """

    name: str
    train_x: Array
    train_y: Array
    test_x: Array
    test_y: Array
    classes: int
    """The number of model outputs: one per class, or one per regression target."""
    scale: Scale | None = None
    """The fixed normalisation of a well-known data set, such as MNIST. If None, it is measured on the rows."""
    class_names: tuple[str, ...] = ()
    """The name of each class index. Empty if the labels are plain integers, which mean the same on every node."""
    ids: Array | None = None
    """Unique int64 ids of the training rows, by which nodes match examples. If None, see `no_ids_reason`."""
    test_ids: Array | None = None
    """The ids of the test rows, or None if the rows have no ids."""
    no_ids_reason: str | None = None
    """An explanation for the user of why the rows have no ids, or None if the files simply hold none."""
    origin: str = ""
    """Where the data set was read from, for use in messages."""
    features: tuple[str, ...] = ()
    """The names of the columns of x, in order. Empty for arrays and images."""
    notes: tuple[str, ...] = ()
    """Notes for the user about anything surprising in the files, such as an ignored or constant column."""
    public_x: Array | None = None
    """The unlabelled rows that all nodes of a job with `data.public` have in common, unscaled."""
    columns: tuple[InputColumn, ...] = ()
    """A description of each of `features`, with all the words (categorical values) found in the files.

    It is empty if all columns are numeric and no value is missing. Otherwise x holds raw values: a word is stored as
    its index in the column's `words`, and a missing value as NaN. `fog_learning.data.tables.encoding.encode_raw_rows`
    turns them into model inputs.
    """
    windows: Windowing | None = None
    """How the rows of a time series were cut into windows. If None, each row is one example."""
    train_spans: Array | None = None
    """The table rows that each training window covers, as int64 (training examples, 3).

    Each entry holds the index of the window's series (a table may hold several), its first row and its exclusive end
    row, including the future rows to predict. Rows are numbered by series, then by time. Windows overlap, so use
    `fog_learning.data.series.holdout` to hold some out.
    """
    image: ImageInput | None = None
    """How the image files were resized and cropped, or None for other data."""
    text: TextInput | None = None
    """How the texts were tokenised, or None for other data."""
    conventions: TableConventions = field(default=TableConventions())
    """How the table's times and missing values were written, which the model remembers."""
    groups: Array | None = None
    """The person, such as a subject or a writer, from whom each training row comes, or None if that is unknown.

    With `sound`, it is the recording from which each clip was cut.
    """
    sound: SoundInput | None = None
    """How the WAV files became clips, or None for other data."""
    _: KW_ONLY
    group_machines: tuple[int, ...] = ()
    """The number of the machine to which each group in `train_spans` belongs."""
    files: tuple[tuple[str, ...], tuple[str, ...]] = ((), ())
    """For photos without labels, the paths within the training and the test part, in the order in which they were read."""
    counters: tuple[str, ...] = ()
    """The features that only count rows, time or a total."""
    input_shape: tuple[int, ...] = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "input_shape", tuple(self.train_x.shape[1:]))
        for part, x, y in (("training", self.train_x, self.train_y), ("test", self.test_x, self.test_y)):
            if len(x) != len(y):
                raise DataError(
                    f"data set {self.name}: {len(x)} {part} examples but {len(y)} labels ({self.origin})",
                    "the numbers of examples and of labels differ",
                )
            if tuple(x.shape[1:]) != self.input_shape:
                raise DataError(
                    f"data set {self.name}: test examples have shape {tuple(x.shape[1:])}, "
                    f"training {self.input_shape} ({self.origin})",
                    "the test examples have another shape than the training examples",
                )
            if label_map_shape(y) != label_map_shape(self.train_y):
                problem = "the test labels have another shape than the training labels"
                raise DataError(f"data set {self.name}: {problem} ({self.origin})", problem)
            labels = label_classes(y)
            if len(labels) and y.dtype.kind != "f" and (labels.min() < 0 or labels.max() >= self.classes):
                raise DataError(
                    f"data set {self.name}: {part} labels run from {labels.min()} to {labels.max()}, "
                    f"it has {self.classes} classes ({self.origin})",
                    "a label is outside the range of the classes",
                )
            if self._has_invalid_floats(x):
                raise DataError(
                    f"data set {self.name}: {part} examples hold NaN or infinity ({self.origin})",
                    "an example holds NaN or infinity",
                )
        if not len(self.train_y):
            raise DataError(
                f"data set {self.name} has no training examples ({self.origin})", "it has no training examples"
            )

    def _has_invalid_floats(self, x: Array) -> bool:
        import numpy as np

        if x.dtype.kind != "f" or not isinstance(x, np.ndarray):
            return False
        if self.columns:  # NaN then stands for a missing value
            return bool(np.isinf(x).any())
        return not np.isfinite(x).all()

    @property
    def has_class_names(self) -> bool:
        """Whether the files name the classes. Each node then numbers the names that it has found."""
        return bool(self.class_names)

    def with_row_ids(self) -> Dataset:
        """Return a copy that uses row numbers in place of missing ids, counting the training rows first."""
        import numpy as np

        train, test = np.split(np.arange(len(self.train_y) + len(self.test_y)), [len(self.train_y)])
        return replace(
            self, ids=train if self.ids is None else self.ids, test_ids=test if self.test_ids is None else self.test_ids
        )

    def select_training_rows(self, rows: Array) -> Dataset:
        """Return a copy with only these training rows. Raise `DataError` if there are none."""
        ids, spans, groups = (rows_of(each, rows) for each in (self.ids, self.train_spans, self.groups))
        return replace(
            self, train_x=self.train_x[rows], train_y=self.train_y[rows], ids=ids, train_spans=spans, groups=groups
        )

    def limit_rows(self, train_limit: int | None, test_limit: int | None, seed: int) -> Dataset:
        """Return a copy in which each part is cut to its limit, after a seeded shuffle.

        A part whose limit is None or is not exceeded keeps all its rows in their order.
        """
        dataset = self
        if train_limit is not None and train_limit < len(self.train_y):
            # `stream` returns a random generator that is seeded by its arguments.
            rows = stream("train_limit", seed).permutation(len(self.train_y))[:train_limit]
            dataset = self.select_training_rows(rows)
        if test_limit is not None and test_limit < len(self.test_y):
            rows = stream("test_limit", seed).permutation(len(self.test_y))[:test_limit]
            dataset = replace(
                dataset, test_x=self.test_x[rows], test_y=self.test_y[rows], test_ids=rows_of(self.test_ids, rows)
            )
        return dataset


def rows_of(array: Array | None, rows: Array) -> Array | None:
    return None if array is None else array[rows]


def stratified_split(
    labels: Array, fraction: float, *stream_key: int | str, order: Array | None = None
) -> tuple[Array, Array]:
    """Hold out the same fraction of each class.

    Args:
        labels: The class of each row.
        fraction: The share of each class to hold out, rounded to whole rows.
        stream_key: The values that seed the random choice of rows.
        order: A sort key for each row. If given, the rows with the lowest keys are held out instead of random ones.

    Returns:
        The sorted indices of the training rows and of the test rows.
    """
    import numpy as np

    rows_by_class = shuffled_rows_by_class(labels, *stream_key, order=order)
    held_out = [rows[: round(fraction * len(rows))] for rows in rows_by_class]
    test = np.sort(np.concatenate(held_out)) if held_out else np.empty(0, dtype=np.int64)
    return np.setdiff1d(np.arange(len(labels)), test, assume_unique=True), test


def shuffled_rows_by_class(labels: Array, *stream_key: int | str, order: Array | None = None) -> Iterator[Array]:
    """Yield the row indices of each class in the order in which they are held out. See `stratified_split`."""
    import numpy as np

    rng = stream(*stream_key)
    for label in np.unique(labels):
        rows = np.flatnonzero(labels == label)
        yield rng.permutation(rows) if order is None else rows[np.argsort(order[rows], kind="stable")]
