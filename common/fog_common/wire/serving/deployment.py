"""Describes served models: their files, what the coordinator tells a node to load, and what it reports back (ADR 29).

A `Release` is an export as one node runs it, and a `Deployment` names all the releases that a node must load. The node
reports a `ServingState`.

A model may consist of *blocks*, between which it can be split across nodes. An *exit head* is a small classifier after
a block, which lets a row finish early.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.ids import Id
from fog_common.wire.data.baselines import Baselines
from fog_common.wire.data.boxes import Detector
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import ColumnKind, Scale
from fog_common.wire.data.media import DeclaredImage, ImageInput, SoundInput, TextInput
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.monitoring import DriftAcceptance, MonitorState
from fog_common.wire.serving.split import NodeSplit, SplitState
from fog_common.wire.serving.takeover import MachineRoles
from fog_common.wire.types import (
    MAX_ITEMS,
    AxisLength,
    Finite,
    FleetItems,
    Hash,
    Integer,
    Items,
    ItemsBy,
    Names,
    NonNegativeFloat,
    NonNegativeInt,
    Ratio,
    ShortStr,
    Task,
    TaskOrNone,
    Text,
    Texts,
)

Precision = Literal["float32", "float16", "int8"]
"""The type of a file's weights. The inputs and outputs are the same for every precision."""
Datatype = Literal[
    "BOOL", "UINT8", "UINT16", "UINT32", "UINT64", "INT8", "INT16", "INT32", "INT64", "FP16", "FP32", "FP64", "BYTES"
]
"""The tensor types, as the Open Inference Protocol names them. BYTES are strings in UTF-8."""
Provider = Literal["tensorrt", "cuda", "openvino", "cpu"]
"""The execution providers of ONNX Runtime that a node may use. All of them compute locally, unlike Azure's."""
DEFAULT_MAX_BATCH: Final = 32
"""The most rows in a batch, unless the job says otherwise."""
LENGTH_SUFFIX: Final = ".length"
"""See `Signature.length_outputs`."""
ACCELERATORS: Final = ("tensorrt", "cuda", "openvino")
"""The accelerated providers, in the order in which a node tries them."""


class StoredFile(Struct, frozen=True):
    """A file that the coordinator holds under the BLAKE3 of its bytes."""

    digest: Hash
    size_bytes: NonNegativeInt


class FileState(Struct, frozen=True):
    """The progress of a file's download, as its receiver reports it."""

    file: StoredFile
    received_bytes: NonNegativeInt = field(default=0, name="have_bytes")
    reason: Text = field(default="", name="why")
    """Why the last attempt failed, such as a full disk or a missing or damaged file, or else empty. An unresponsive
    broker or coordinator is not a failure.
    """
    failures: NonNegativeInt = 0
    """The number of consecutive failed attempts. Retries continue with growing pauses."""

    @property
    def text(self) -> str:
        """The state in words, phrased to follow the receiver's name."""
        name = f"file {self.file.digest[:12]}"
        if self.reason:
            return f"cannot fetch {name}: {self.reason}"
        return f"fetching {name}: {self.received_bytes / 1e6:.1f} of {self.file.size_bytes / 1e6:.1f} MB"


class TensorSpec(Struct, frozen=True):
    """An input or output of a model."""

    name: ShortStr
    datatype: Datatype
    shape: Annotated[tuple[AxisLength, ...], Meta(max_length=32)]
    """The shape, including the batch axis. -1 marks an axis of any length."""

    def concrete_shape(self, rows: int, length: int) -> list[int]:
        """Return the shape with `rows` for a dynamic first axis, and `length` for the other dynamic axes."""
        shape = [size if size >= 0 else length for size in self.shape]
        if shape and self.shape[0] < 0:
            shape[0] = rows
        return shape


class ServedColumn(Struct, frozen=True):
    """A column of the raw rows that a model takes.

    The broker can read this description, so it has neither vocabulary nor statistics.
    """

    name: Text
    kind: ColumnKind = "number"
    optional: bool = False
    """Its value may be missing: NaN, or '' in a column of words (categorical values)."""


class ModelLabel(Struct, frozen=True):
    """The output in which a classifier gives the class of each row, as an integer or a string."""

    output: ShortStr
    values: Names
    """The possible values as text, one for each of `Signature.classes`. A model that gives no score per class has no
    `classes`, and the label is its first output.
    """

    def class_names(self, values: Iterable[object], classes: Iterable[str]) -> list[str]:
        """Return the class name for each value. A value that the model has not declared stays as it is."""
        class_by_value = dict(zip(self.values, classes, strict=False))
        return [class_by_value.get(text, text) for text in map(str, values)]


UNKNOWN_CLASS: Final = "unknown"
"""A classifier's answer to what resembles none of its other classes."""


class Signature(Struct, frozen=True):
    """The inputs and outputs of a model."""

    inputs: Annotated[tuple[TensorSpec, ...], Meta(min_length=1, max_length=MAX_ITEMS)]
    outputs: Annotated[tuple[TensorSpec, ...], Meta(min_length=1, max_length=MAX_ITEMS)]
    classes: Names = ()
    """Names of the first output's columns; () for a regression, or if they are unknown."""
    features: Names = ()
    """Names of the first input's columns, or of `columns`; () for arrays and images."""
    finite: bool = True
    """Inputs with NaN or infinity are refused, except for NaN in an optional column."""
    batches: bool = True
    """The rows along the first axis are independent, so requests may be batched together."""
    own_scale: bool = False
    """Each node has its own normalisation. The graph then has the further inputs `shift` and `divide` (FP64, one axis),
    which the node fills from `Release.scale`.
    """
    trial_length: Annotated[int, Meta(ge=1, le=1024)] = 1
    """A length that the model accepts for all dynamic input axes but the first, for a dry run on made-up inputs."""
    columns: FleetItems[ServedColumn] | UnsetType = UNSET
    """One for each of `features`, unless all are plain numbers. The model then has at most two inputs, with the columns
    in this order along the second axis. Words go into one of BYTES, and all other columns into one of FP64, where a
    boolean is 0 or 1 and a time is seconds since 1970 in UTC.
    """
    probabilities: bool | UnsetType = UNSET
    """The scores of `classes` are already probabilities, and get no softmax. It is unset if that is unknown, as for a
    version that an older foglearn registered.
    """
    label: ModelLabel | UnsetType = UNSET
    """Set if the model outputs each row's class itself. That need not be the class with the best score."""
    one_by_one: bool | UnsetType = UNSET
    """The model takes only one row, or its rows affect each other's answers. If it is unset, see `takes_single_rows`.
    """
    windows: Windowing | UnsetType = UNSET
    """How a client cuts a table into the examples (features, length) of the one input."""
    image: ImageInput | UnsetType = UNSET
    """A request may give JPEG or PNG files as BYTES in place of the rows of the one input; the node decodes them."""
    text: TextInput | UnsetType = UNSET
    """A request may give texts as BYTES in place of the rows of the one input; the node tokenises them."""
    declared_image: DeclaredImage | UnsetType = UNSET
    """Like `image`, but with a scale. The two are separate fields because the signatures and MACs of stored tables cover
    them by name. `accepted_image` gives whichever applies.
    """
    sound: SoundInput | UnsetType = UNSET
    """As `image`, for WAV files."""
    conventions: TableConventions | UnsetType = UNSET
    """How the training tables wrote times and missing values, so that a client reads its tables in the same way."""
    detector: Detector | UnsetType = UNSET
    """A photo is answered with named boxes. A request with tensors still gets `outputs`, as the graph gives them."""
    baselines: Baselines | UnsetType = UNSET
    """Set for the model `baseline`. A request may then name its machines, and any windows may be longer."""
    anomaly_threshold: NonNegativeFloat | UnsetType = UNSET
    """The score above which a photo is an anomaly, by which a client colours the `patch_scores`."""
    input_features: ItemsBy[ShortStr, Names] | UnsetType = UNSET
    """The quantities that a sensor must give for each input of a model of `fpl` or `split`, in the order of its columns.
    The coordinator sets it only in a job with sources, and leaves out an input that was not trained on a table.
    """
    needs_names: bool | UnsetType = UNSET
    """The training tables disagreed on the order of `features`, so a user's values without names are refused."""

    @property
    def sensor_features(self) -> tuple[str, ...]:
        """The quantities that a sensor must give, for all inputs together."""
        if not self.input_features:
            return self.features
        return tuple(dict.fromkeys(name for names in self.input_features.values() for name in names))

    @property
    def conditions(self) -> list[str]:
        """The names of a baseline's conditions."""
        columns = self.baselines.conditions if self.baselines else ()
        return [name for column, name in enumerate(self.features) if column in columns]

    @property
    def unnamed_inputs(self) -> list[str]:
        """The inputs that a sensor cannot fill, because their columns have no names."""
        if self.input_features:
            return [
                spec.name
                for spec in self.inputs
                if spec.shape[1:] != (len(self.input_features.get(spec.name, ())),) or spec.datatype == "BYTES"
            ]
        return [] if self.columns else [spec.name for spec in self.inputs[bool(self.features) :]]

    @property
    def missing_numbers(self) -> tuple[float, ...]:
        """The numbers that stand for a missing value in a request, as NaN does."""
        return self.conventions.missing_numbers if self.conventions else ()

    @property
    def request_inputs(self) -> tuple[TensorSpec, ...]:
        """The inputs as a request may give them. It may have several rows even if the graph takes only one."""
        if self.baselines and self.windows:
            return tuple(replace(spec, shape=(*spec.shape[:2], -1)) for spec in self.inputs)
        if not self.takes_single_rows:
            return self.inputs
        return tuple(replace(spec, shape=(-1, *spec.shape[1:])) for spec in self.inputs)

    @property
    def takes_single_rows(self) -> bool:
        """Whether each row needs a run of its own.

        If no dry run has settled this, it holds only for a fixed batch size of 1, because otherwise the rows may be a
        sequence.
        """
        if self.batches or self.one_by_one is not UNSET:
            return self.one_by_one is True
        batch_axes = {spec.shape[:1] for spec in self.inputs}
        return (1,) in batch_axes and batch_axes <= {(1,), (-1,)}

    @property
    def ends_with_unknown(self) -> bool:
        return len(self.classes) > 1 and self.classes[-1] == UNKNOWN_CLASS

    @property
    def takes_media(self) -> bool:
        return self.takes_files or self.text is not UNSET

    @property
    def takes_files(self) -> bool:
        return self.image is not UNSET or self.declared_image is not UNSET or self.sound is not UNSET

    @property
    def accepted_image(self) -> ImageInput | None:
        return self.declared_image or self.image or None

    @property
    def file_row_shape(self) -> tuple[int, ...]:
        """The shape of the row that one file becomes. A detector may take tensors of other sizes too."""
        shape, image = self.inputs[0].shape[1:], self.declared_image
        if not image or -1 not in shape:
            return shape
        return (*image.size, image.channels) if image.channels_last else image.shape

    @property
    def declared_input(self) -> DeclaredImage | SoundInput | None:
        """What the author of the model has declared of its input."""
        return self.declared_image or self.sound or None

    @property
    def media_noun(self) -> str:
        """The word that error messages use for one example of a model that takes media."""
        if self.sound:
            return "recording"
        return "text" if self.text else "image"

    @property
    def length_outputs(self) -> dict[str, str]:
        """The name of the output that holds the length of each variable-length output of shape [1, any, …].

        If this is not empty, the graph takes one row but a request may have several. The node runs each row, and pads
        these outputs with zeros.
        """
        if self.batches:
            return {}
        if any(spec.shape[:1] != (1,) or -1 in spec.shape[2:] for spec in (*self.inputs, *self.outputs)):
            return {}
        lengths = {spec.name: spec.name + LENGTH_SUFFIX for spec in self.outputs if -1 in spec.shape}
        has_all_lengths = all(TensorSpec(name, "INT64", (1,)) in self.outputs for name in lengths.values())
        return lengths if has_all_lengths else {}

    @property
    def has_strings(self) -> bool:
        return any(spec.datatype == "BYTES" for spec in (*self.inputs, *self.outputs))


class SessionMemory(Struct, frozen=True):
    """The components of the memory estimate for an ONNX Runtime session."""

    load_bytes: NonNegativeInt
    """The peak while the session loads."""
    held_bytes: NonNegativeInt
    """The memory that stays in use after loading."""
    row_bytes: NonNegativeInt
    """The tensors that are alive at once, for each row of a batch."""

    def for_batch(self, rows: int) -> int:
        return max(self.load_bytes, self.held_bytes + rows * self.row_bytes)


class CrossingTensor(Struct, frozen=True, array_like=True):
    """A tensor that one block passes to the next."""

    spec: TensorSpec
    shape: Annotated[tuple[NonNegativeInt, ...], Meta(max_length=32)]
    """Its shape in a trial with one row."""
    kind: Literal["activation", "input", "other", "output"] = "activation"
    """An input has passed no layer, and counts as raw data. `other` is a mask or a shape. Only an activation may be
    rounded on its way.
    """
    values: Annotated[tuple[Integer, ...], Meta(max_length=32)] = ()
    """Its values in that trial, if they may be a shape."""


class CutPoint(Struct, frozen=True):
    """The end of a block, where a model can be cut."""

    tensor: TensorSpec
    """The block's largest output."""
    flops: NonNegativeFloat = 0.0
    """The block's floating-point operations for one row, or 0 if unknown."""
    crossing: Items[CrossingTensor] | UnsetType = UNSET
    """The inputs of the next block. If it is unset, they are only `tensor`, of which only the first axis is dynamic."""
    memory: SessionMemory | UnsetType = UNSET
    """That of the block alone."""


class ExitHead(Struct, frozen=True):
    """A classifier after a block. It maps the block's output to one FP32 tensor shaped like the model's output."""

    file: StoredFile
    flops: NonNegativeFloat = 0.0


class EarlyExit(Struct, frozen=True):
    """A rule that ends a row after `block` if the exit head's highest softmax probability is at least `threshold`."""

    block: ShortStr
    threshold: Ratio
    share: Ratio = 0.0
    """The fraction of the held-out rows (training data set aside for evaluation) that end here."""


MAX_EXITS: Final = 3
"""The most exit heads of a model. An `ExitTable` has counts for every subset of them."""
CountsByThreshold = Annotated[tuple[NonNegativeInt, ...], Meta(max_length=64)]


class ExitCounts(Struct, frozen=True):
    """Counts of held-out rows for each threshold, if exactly the exits after `blocks` are enabled and all use it."""

    blocks: Annotated[tuple[ShortStr, ...], Meta(max_length=MAX_EXITS)]
    ended: Annotated[tuple[CountsByThreshold, ...], Meta(max_length=MAX_EXITS)]
    """The rows that end at each of the exits."""
    spoiled: CountsByThreshold
    """The rows that the full model gets right, but their exit head gets wrong."""
    mended: CountsByThreshold
    """The rows that the full model gets wrong, but their exit head gets right."""


class ExitTable(Struct, frozen=True):
    """The evaluation of the exit heads on one node's held-out rows, for `fog_learning.serving.exits.choice`."""

    rows: NonNegativeInt
    thresholds: Annotated[tuple[Ratio, ...], Meta(min_length=1, max_length=64)]
    """The thresholds that were evaluated, in descending order."""
    counts: Annotated[tuple[ExitCounts, ...], Meta(max_length=2**MAX_EXITS - 1)]


class ExportParts(Struct, frozen=True):
    """The two files from which a node builds the ONNX file of a model with a frozen pretrained base."""

    base: StoredFile
    """The base's file in the registry, which a node that has trained the model holds already."""
    head: StoredFile
    """The rest of the graph."""


class Cutting(Struct, frozen=True):
    """What the check has learned while it cut a model."""

    problem: Text = ""
    """Why the model has no blocks."""
    independent_rows: bool = False
    """The rows of a request may run singly, although free axes keep those of different requests apart."""


class Export(Struct, frozen=True):
    """A version of a model as ONNX files of one precision.

    It must not get a 16th field. msgspec would then encode it with a longer header, and stored tables would not verify.
    """

    precision: Precision
    whole: StoredFile
    """The file of the full, unsplit model."""
    signature: Signature
    memory_bytes: NonNegativeInt = 0
    """The estimated memory of a session with batches of 32 rows, on top of that of the worker process itself."""
    flops: NonNegativeFloat = 0.0
    """The floating-point operations for one row, or 0 if unknown."""
    blocks: ItemsBy[ShortStr, StoredFile] = {}
    """The file of each block by name, in order. Running them in sequence equals running `whole`."""
    lost: ItemsBy[ShortStr, Finite] = {}
    """How much worse each metric is than in float32, on held-out rows. It is empty if that was not measured."""
    held_out_rows: NonNegativeInt = 0
    """The number of rows on which `lost` was measured."""
    borders: ItemsBy[ShortStr, CutPoint] = {}
    """The cut point after each block, in order. It is empty if the model cannot be cut."""
    exits: ItemsBy[ShortStr, ExitHead] = {}
    """The exit head of each block that has one. It needs `borders`, and the last block never has one."""
    exit_table: ExitTable | None = None
    """The evaluation of the exit heads, or None until a node has measured it."""
    notes: Texts | UnsetType = UNSET
    """Notes for the user who pushed the file, on what is unused in it and what a client must take care of."""
    memory: SessionMemory | UnsetType = UNSET
    """UNSET in an export that an older foglearn made."""
    parts: ExportParts | UnsetType = UNSET
    """If set, a node downloads these files in place of `whole`."""
    cutting: Cutting | UnsetType = UNSET
    """It is set once the check has looked for places to cut the finished graph, even if it has found none."""

    @property
    def is_outdated(self) -> bool:
        """Whether an older foglearn has estimated its memory and made its blocks."""
        return bool(self.memory_bytes) and not self.cutting

    @property
    def block_count(self) -> int:
        """A model without cut points counts as one block, which can run on another node only as a whole."""
        return len(self.borders) or 1

    @property
    def node_files(self) -> tuple[StoredFile, ...]:
        """The files that a node needs to run the full model."""
        return (self.parts.base, self.parts.head) if self.parts else (self.whole,)

    def carries_inputs(self, block: int) -> bool:
        """Whether raw data may cross the cut before this block, as it does for an autoencoder's score."""
        if not 0 < block < self.block_count:
            return True
        return any(tensor.kind == "input" for tensor in list(self.borders.values())[block - 1].crossing or ())

    def session_bytes(self, rows: int) -> int:
        """Return the estimated memory of a session with batches of `rows` rows."""
        if not self.memory:
            return self.memory_bytes
        return self.memory.for_batch(rows if self.signature.batches else 1)


class Release(Struct, frozen=True):
    """One version of a model, as one node must run it."""

    version: NonNegativeInt
    export: Export
    scale: Scale | None = None
    """This node's normalisation, for a model with `Signature.own_scale`."""
    is_stored: bool = field(default=False, name="present")
    """Whether `export.node_files` are in the node's file store. The node's daemon sets this."""
    split: NodeSplit | None = None
    """If set, the node runs only some blocks of the model, and needs only their files."""
    exits: Items[EarlyExit] = ()
    """The early exits that are enabled. They need `split`."""

    @property
    def files(self) -> tuple[StoredFile, ...]:
        """The files that the node needs for this release."""
        return self.export.node_files if self.split is None else self.files_of(self.split.blocks)

    def files_of(self, blocks: Iterable[int]) -> tuple[StoredFile, ...]:
        """Return the files of these blocks, and of their exit heads that are enabled."""
        export = self.export
        if not export.borders:
            return export.node_files if list(blocks) else ()
        names = list(export.blocks)
        exit_files = {early_exit.block: (export.exits[early_exit.block].file,) for early_exit in self.exits}
        return tuple(
            file for index in blocks for file in (export.blocks[names[index]], *exit_files.get(names[index], ()))
        )

    def mark_stored_files(self, is_stored: Callable[[StoredFile], bool]) -> Release:
        """Return a copy that records which of the release's files are in the node's store."""
        if self.split is None:
            return replace(self, is_stored=all(map(is_stored, self.export.node_files)))
        stored_blocks = tuple(index for index in self.split.blocks if all(map(is_stored, self.files_of([index]))))
        return replace(self, split=replace(self.split, stored_blocks=stored_blocks))


class Deployment(Struct, frozen=True):
    """The desired state of a serving node.

    The version that is answering requests continues to do so until `active` is loaded and has passed its self-test,
    unless the node `swaps_in_place`.
    """

    model: Id
    active: Release
    standby: Release | None = None
    """A second loaded version, which is the candidate of a rollout or its rollback target. With `falls_back`, it
    answers if `active` cannot be loaded.
    """
    falls_back: bool = False
    shadow: bool = False
    """`standby` gets copies of requests, and its answers are compared and dropped."""
    attempt: NonNegativeInt = 0
    """The number of the rollout. A new number resets the shadow counts, and makes the node retry failed versions."""
    stable_release: Release | None = field(default=None, name="stable")
    """The version that the job as a whole serves, if this node failed to run it and stays on another. The node does not
    load it. A coordinator that has lost its database learns the job's version from it.
    """
    task: TaskOrNone = ""
    """The id of the task (one participant of the serving job) that runs on this node."""
    is_helper: bool = field(default=False, name="segment")
    """The node takes no requests. It computes blocks of `active` and `other_releases` for other nodes."""
    other_releases: Items[Release] = field(default=(), name="others")
    links: FleetItems[Task] = ()
    """The helper tasks to which the node may have to send activations. It measures its link to each."""
    max_batch: NonNegativeInt | UnsetType = UNSET
    """A lower limit than `method.max_batch`, if the node lacks the memory for that many rows."""
    compare_on_labels: bool | UnsetType = field(default=UNSET, name="compares")
    """The node evaluates `active` and `standby` on its labelled, held-out rows."""
    drift_acceptance: DriftAcceptance | UnsetType = UNSET
    """Set when an operator has said that what the node sees now is normal."""
    swaps_in_place: bool | UnsetType = UNSET
    """The node has memory for only one version. It drops that before it loads another, and requests wait meanwhile."""
    machine_roles: MachineRoles | UnsetType = UNSET
    """It has an entry for each source whose machines another node of the job may have too."""

    @property
    def releases(self) -> tuple[Release, ...]:
        """The releases that the node loads, the most urgent first."""
        return tuple(filter(None, (self.active, self.standby, *self.other_releases)))


class ShadowCounts(Struct, frozen=True):
    """Statistics of the requests that both versions have computed, since the worker or the rollout attempt began."""

    requests: NonNegativeInt = 0
    agreed: NonNegativeInt = 0
    active_errors: NonNegativeInt = 0
    standby_errors: NonNegativeInt = 0
    active_p95_s: NonNegativeFloat = 0.0
    standby_p95_s: NonNegativeFloat = 0.0
    """Both percentiles are compute times of the same requests, measured in the same way."""
    skipped: NonNegativeInt = 0
    """The requests that were not shadowed, because the CPU budget was used up."""


class ProviderState(Struct, frozen=True):
    """The execution providers that run a model on a node."""

    names: Annotated[tuple[ShortStr, ...], Meta(max_length=8)] = ()
    """The providers' names. There are several if the blocks use different ones."""
    note: Annotated[str, Meta(max_length=1000)] = ""
    """Explains to the user why a preferred provider is not used."""


class MeasuredMemory(Struct, frozen=True):
    """The peak memory of a worker that has loaded only one version."""

    version: NonNegativeInt
    peak_bytes: NonNegativeInt
    rows: NonNegativeInt
    """The number of rows in its largest batch so far."""


class ServingState(Struct, frozen=True):
    """What a serving task reports to the coordinator."""

    active_version: NonNegativeInt = field(default=0, name="answering")
    """The version that answers requests, or 0 if none does yet."""
    loaded_versions: Annotated[tuple[NonNegativeInt, ...], Meta(max_length=8)] = field(default=(), name="loaded")
    """Versions that have passed their self-test here."""
    failed_versions: Annotated[dict[NonNegativeInt, Text], Meta(max_length=8)] = field(default={}, name="failed")
    """Why each failed version cannot run on this node."""
    attempt: NonNegativeInt = 0
    """The `Deployment.attempt` to which this report refers."""
    shadow: ShadowCounts = ShadowCounts()
    url: Annotated[str, Meta(pattern=r"^(https?://[A-Za-z0-9.:_\[\]-]{1,270})?\Z")] = ""
    """The URL of the worker's HTTP server, without a path. It is empty if the worker answers only through the broker.
    """
    no_url_reason: Annotated[str, Meta(max_length=1000)] = field(default="", name="why_no_url")
    """Why there is no URL, such as 'port 8000 of 127.0.0.1 is in use; …'."""
    loading_version: NonNegativeInt = field(default=0, name="loading")
    """The version that is being loaded, even if it is no longer wanted, or 0. It distinguishes a hung load from a slow
    download.
    """
    is_shadowing: bool = field(default=False, name="comparing")
    """A shadowed request is being computed. This distinguishes a hung computation from a lack of requests."""
    split: SplitState | None = None
    """The report of a task that runs blocks of a split model."""
    provider: ProviderState | UnsetType = UNSET
    """The providers of the active version, or of a helper's blocks. The worker process adds this to the task's report,
    except in a simulation.
    """
    memory: MeasuredMemory | UnsetType = UNSET
    """The measured memory, which the worker adds too."""
    monitor: MonitorState | UnsetType = UNSET
    """The state of drift detection and of the requests that are stored for retraining, which the worker adds too."""
    stored_standby: NonNegativeInt | UnsetType = UNSET
    """On a node that swaps in place, the standby version, once its files have arrived."""
