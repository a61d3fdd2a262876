"""A data set, and what a job says about reading it."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal

from fog_common.wire.data.inputs import ColumnKind, InputColumn, Scale
from fog_common.wire.data.media import ImageInput, TextInput
from fog_common.wire.data.windows import Windowing
from fog_learning.data.errors import DataError as DataError  # noqa: PLC0414
from fog_learning.data.errors import NoData as NoData  # noqa: PLC0414
from fog_learning.data.errors import Unclear as Unclear  # noqa: PLC0414
from fog_learning.data.random_streams import stream
from fog_learning.job.images import ImageSection
from fog_learning.job.table_format import TableFormat

if TYPE_CHECKING:
    import numpy as np

    Array = np.ndarray[Any, Any]


@dataclass(frozen=True, slots=True)
class LoadOptions:
    """What is learned of a data set, and from what."""

    label: str | None = None
    """Name of the column or array that is learned; None: the usual names, if only one of them is there."""
    features: tuple[str, ...] = ()
    """Names of the columns from which it is learned, in the model's order; (): all others, in the natural order of their names."""
    by_position: bool = field(default=False, kw_only=True)
    """Without `features`, a finished model takes the columns of a table in the order of the file, as in format version 1."""
    with_ids: bool = field(default=True, kw_only=True)
    """False: the ids of arrays and images are not read, as in format version 1."""
    ignore: tuple[str, ...] = ()
    """Names of columns that are left out."""
    regression: bool = False
    """The labels are numbers to be predicted, not classes."""
    id: str | None = None
    """Name of the column or array with the ids of the rows; None: one called `id`."""
    use_all_columns: bool = False
    """Every column but the label is a feature, in the file's order; of several usual names for the label the first counts."""
    labelled: bool = field(default=True, kw_only=True)
    """False: the rows need no labels, and all get the class 0."""
    missing: Literal["refuse", "drop", "keep"] = field(default="refuse", kw_only=True)
    """What happens to a row of a table that lacks a value; with `keep` the value is NaN."""
    kinds: tuple[tuple[str, ColumnKind], ...] = field(default=(), kw_only=True)
    """(name, kind) of the feature columns whose kind is not inferred."""
    format: TableFormat = field(default=TableFormat(), kw_only=True)
    """How the files of a table are written."""
    windows: Windowing | None = field(default=None, kw_only=True)
    """How the rows of a table become examples; None: each is one."""
    image: ImageSection = field(default=ImageSection(), kw_only=True)
    """The job's `data.image`."""
    image_input: ImageInput | None = field(default=None, kw_only=True)
    """What the model demands of images. It overrides the size and the fit of `image`."""
    input_shape: tuple[int, ...] = field(default=(), kw_only=True)
    """The job's `model.input_shape`, to which images are resized."""
    read_mode: Literal["whole", "lazy", "headers"] = field(default="whole", kw_only=True)
    """With `lazy`, the x of images and large arrays may be LazyRows. With `headers` it is not even checked, and only tells its shape."""
    hold_out_test: bool = field(default=True, kw_only=True)
    """False: files without a test part get an empty one."""
    private: bool = field(default=False, kw_only=True)
    """The names of the columns leave the node, and no row may: a table whose header may be a row is refused unless `features` names them."""


@dataclass(frozen=True, slots=True)
class Dataset:
    """A data set. x: (rows, *input_shape), channels first, as stored (uint8 takes a quarter of the memory); y: int64 in 0..classes-1, or
    numbers to be predicted: float64 (rows,) or (rows, classes).

    DataError if the arrays do not fit each other or hold NaN or infinity.
    """

    name: str
    train_x: Array
    train_y: Array
    test_x: Array
    test_y: Array
    classes: int
    """Outputs of a model: one per class, or per number to be predicted."""
    scale: Scale | None = None
    """Constant scale of a known set in its usual form; None: measured."""
    class_names: tuple[str, ...] = ()
    """In the order of the labels; () = labels are plain numbers, which mean the same on every node."""
    ids: Array | None = None
    """Of the training rows, int64, each once: nodes know the same example by its id. None: see `no_ids_reason`."""
    test_ids: Array | None = None
    """Of the test rows; None without `ids`."""
    no_ids_reason: str | None = None
    """Why the rows have no ids, for a person; None if the files hold none."""
    origin: str = ""
    """Source of the set, for a person."""
    features: tuple[str, ...] = ()
    """Names of the columns of x, in order; () for arrays and images."""
    notes: tuple[str, ...] = ()
    """Sentences for a person about what was read otherwise than it may seem: an ignored column, a constant one."""
    public_x: Array | None = None
    """Rows without labels, as stored, of a job with `data.public`."""
    columns: tuple[InputColumn, ...] = ()
    """One for each of `features`, with all words of the files; (): all are numbers, of which none is missing. x then holds raw values: the place
    of a word in its column's `words`, and NaN for a missing value. `fog_learning.data.tables.encoding.encode_raw_rows` makes a model's numbers of them."""
    windows: Windowing | None = None
    """How the rows of a table became the examples; None: each is one."""
    train_spans: Array | None = None
    """Of windows, int64 (training examples, 3): the number of its group, its first row and the end of its rows, those of a forecast included. Rows
    are counted by group, then by time. Whoever holds some of them out does so with `fog_learning.data.series.holdout`."""
    image: ImageInput | None = None
    """How image files became the examples."""
    text: TextInput | None = None
    """How texts became the examples."""
    input_shape: tuple[int, ...] = field(init=False)

    def __post_init__(self) -> None:
        import numpy as np

        object.__setattr__(self, "input_shape", tuple(self.train_x.shape[1:]))
        for part, x, y in (("training", self.train_x, self.train_y), ("test", self.test_x, self.test_y)):
            if len(x) != len(y):
                raise DataError(
                    f"data set {self.name}: {len(x)} {part} examples but {len(y)} labels ({self.origin})",
                    "the numbers of examples and of labels differ",
                )
            if tuple(x.shape[1:]) != self.input_shape:
                raise DataError(
                    f"data set {self.name}: test examples have shape {tuple(x.shape[1:])}, training {self.input_shape} ({self.origin})",
                    "the test examples have another shape than the training examples",
                )
            if len(y) and y.dtype.kind != "f" and (y.min() < 0 or y.max() >= self.classes):
                raise DataError(
                    f"data set {self.name}: {part} labels run from {y.min()} to {y.max()}, it has {self.classes} classes ({self.origin})",
                    "a label is outside the range of the classes",
                )
            if (
                x.dtype.kind == "f"
                and isinstance(x, np.ndarray)
                and (np.isinf(x).any() if self.columns else not np.isfinite(x).all())
            ):
                raise DataError(
                    f"data set {self.name}: {part} examples hold NaN or infinity ({self.origin})",
                    "an example holds NaN or infinity",
                )
        if not len(self.train_y):
            raise DataError(
                f"data set {self.name} has no training examples ({self.origin})", "it has no training examples"
            )

    @property
    def has_class_names(self) -> bool:
        """Whether labels stand for names, which each node numbers by itself; plain numbers mean the same on every node."""
        return bool(self.class_names)

    def with_row_ids(self) -> Dataset:
        """The set with the numbers of its rows as ids where it has none: first the training rows, then the test rows."""
        import numpy as np

        train, test = np.split(np.arange(len(self.train_y) + len(self.test_y)), [len(self.train_y)])
        return replace(
            self, ids=train if self.ids is None else self.ids, test_ids=test if self.test_ids is None else self.test_ids
        )

    def select_training_rows(self, rows: Array) -> Dataset:
        """The set with these of its training rows. DataError if there is none."""
        ids, spans = (None if each is None else each[rows] for each in (self.ids, self.train_spans))
        return replace(self, train_x=self.train_x[rows], train_y=self.train_y[rows], ids=ids, train_spans=spans)

    def limit_rows(self, train_limit: int | None, test_limit: int | None, seed: int) -> Dataset:
        """The set with the first examples after a seeded shuffle, up to each limit; None: all, in their order."""
        dataset = self
        if train_limit is not None and train_limit < len(self.train_y):
            dataset = self.select_training_rows(
                stream("train_limit", seed).permutation(len(self.train_y))[:train_limit]
            )
        if test_limit is not None and test_limit < len(self.test_y):
            rows = stream("test_limit", seed).permutation(len(self.test_y))[:test_limit]
            ids = None if self.test_ids is None else self.test_ids[rows]
            dataset = replace(dataset, test_x=self.test_x[rows], test_y=self.test_y[rows], test_ids=ids)
        return dataset


def stratified_split(
    labels: Array, fraction: float, *stream_key: int | str, order: Array | None = None
) -> tuple[Array, Array]:
    """Sorted (training rows, test rows): `fraction` of each class, rounded, is held out: the first by `order` (a number for each row), or drawn from
    stream(*name)."""
    import numpy as np

    rng, held_out = stream(*stream_key), []
    for label in np.unique(labels):
        rows = np.flatnonzero(labels == label)
        ordered_rows = rng.permutation(rows) if order is None else rows[np.argsort(order[rows], kind="stable")]
        held_out.append(ordered_rows[: round(fraction * len(rows))])
    test = np.sort(np.concatenate(held_out)) if held_out else np.empty(0, dtype=np.int64)
    return np.setdiff1d(np.arange(len(labels)), test, assume_unique=True), test
