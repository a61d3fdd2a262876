"""Models as nodes serve them: their files, what a node is to load, and what it tells of that (ADR 29)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.ids import Id
from fog_common.wire.data.inputs import ColumnKind, Scale
from fog_common.wire.data.media import DeclaredImage, ImageInput, SoundInput, TextInput
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.monitoring import MonitorState
from fog_common.wire.serving.split import NodeSplit, SplitState
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    MAX_ITEMS,
    CheckpointLabel,
    Finite,
    Hash,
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
"""Type of a file's weights. Inputs and outputs are the same for all."""
Datatype = Literal[
    "BOOL", "UINT8", "UINT16", "UINT32", "UINT64", "INT8", "INT16", "INT32", "INT64", "FP16", "FP32", "FP64", "BYTES"
]
"""As the Open Inference Protocol names them. BYTES are strings in UTF-8."""
Provider = Literal["tensorrt", "cuda", "openvino", "cpu"]
"""The execution providers of ONNX Runtime that a node may use. All compute on the node itself, which that of Azure does not."""
DEFAULT_MAX_BATCH: Final = 32
"""Rows of a batch, unless the job says otherwise."""
LENGTH_SUFFIX: Final = ".length"
"""See `Signature.length_outputs`."""
ACCELERATORS: Final = ("tensorrt", "cuda", "openvino")
"""In the order in which a node tries them."""


class StoredFile(Struct, frozen=True):
    """A file that the coordinator holds under the BLAKE3 of its bytes."""

    digest: Hash
    size_bytes: NonNegativeInt


class FileState(Struct, frozen=True):
    """A file that has not arrived yet, as its receiver tells."""

    file: StoredFile
    received_bytes: NonNegativeInt = field(default=0, name="have_bytes")
    reason: Text = field(default="", name="why")
    """Not '': why the last try failed (a full disk, a missing or damaged file). A silent broker or coordinator is not a failure."""
    failures: NonNegativeInt = 0
    """Failed tries in a row; they go on after growing pauses."""

    @property
    def text(self) -> str:
        """For a person, after the receiver's name."""
        name = f"file {self.file.digest[:12]}"
        if self.reason:
            return f"cannot fetch {name}: {self.reason}"
        return f"fetching {name}: {self.received_bytes / 1000000.0:.1f} of {self.file.size_bytes / 1000000.0:.1f} MB"


class TensorSpec(Struct, frozen=True):
    """An input or output of a model."""

    name: ShortStr
    datatype: Datatype
    shape: Annotated[tuple[CheckpointLabel, ...], Meta(max_length=32)]
    """With the axis of the batch; -1: of any length."""

    def concrete_shape(self, rows: int, length: int) -> list[int]:
        """The shape with `rows` for a free first axis, and `length` for the other free axes."""
        return [size if size >= 0 else length if axis else rows for axis, size in enumerate(self.shape)]


class ServedColumn(Struct, frozen=True):
    """A column of the raw rows that a model takes. The broker can read it, so it has neither vocabulary nor statistics."""

    name: Text
    kind: ColumnKind = "number"
    optional: bool = False
    """Its value may be missing: NaN, or '' for a word."""


class ModelLabel(Struct, frozen=True):
    """The output in which a classifier gives the class of each row, as a whole number or a word."""

    output: ShortStr
    values: Names
    """As text, one for each of `Signature.classes`. A model without a score for each has no classes, and the label as its first output."""

    def class_names(self, values: Iterable[object], classes: Iterable[str]) -> list[str]:
        """The class for each value; one that the model has not declared stays as it is."""
        class_by_value = dict(zip(self.values, classes, strict=False))
        return [class_by_value.get(text, text) for text in map(str, values)]


class Signature(Struct, frozen=True):
    """What a model takes and gives."""

    inputs: Annotated[tuple[TensorSpec, ...], Meta(min_length=1, max_length=MAX_ITEMS)]
    outputs: Annotated[tuple[TensorSpec, ...], Meta(min_length=1, max_length=MAX_ITEMS)]
    classes: Names = ()
    """Names of the first output's columns; () for a regression, or if they are unknown."""
    features: Names = ()
    """Names of the first input's columns, or of `columns`; () for arrays and images."""
    finite: bool = True
    """Inputs with NaN or infinity are refused, but for NaN in a column that is optional."""
    batches: bool = True
    """Rows along the first axis are independent, so that requests may be joined."""
    own_scale: bool = False
    """The graph has the further inputs `shift` and `divide` (FP64, one axis), which the node fills with `Release.scale`."""
    trial_length: Annotated[int, Meta(ge=1, le=1024)] = 1
    """A length at which the model runs, for all free axes of its inputs but the first."""
    columns: Annotated[tuple[ServedColumn, ...], Meta(max_length=MAX_FLEET_ITEMS)] | UnsetType = UNSET
    """One for each of `features`, unless all are plain numbers. In this order, the words lie along the second axis of one input of BYTES, and the
    others along that of one of FP64: a boolean as 0 or 1, a time as seconds since 1970 in UTC. The model has no further inputs."""
    probabilities: bool | UnsetType = UNSET
    """The scores of `classes` are probabilities already, and get no softmax. UNSET: not known, as of a version that an earlier release took."""
    label: ModelLabel | UnsetType = UNSET
    """Of a model that tells each row's class itself. That need not be the one with the best score."""
    one_by_one: bool | UnsetType = UNSET
    """The model takes one row only, or its rows affect each other's answers. UNSET: see `takes_single_rows`."""
    windows: Windowing | UnsetType = UNSET
    """How a client cuts a table into the examples (features, length) of the one input."""
    image: ImageInput | UnsetType = UNSET
    """A request may give JPEG or PNG files as BYTES in place of the rows of the one input; the node decodes them."""
    text: TextInput | UnsetType = UNSET
    """A request may give texts as BYTES in place of the rows of the one input; the node tokenises them."""
    declared_image: DeclaredImage | UnsetType = UNSET
    """As `image`, with a scale. It is a field of its own, so that a node that does not know it refuses files and does not feed them unscaled."""
    sound: SoundInput | UnsetType = UNSET
    """As `image`, for WAV files."""

    @property
    def takes_single_rows(self) -> bool:
        """Whether a client sends a request for each row. Where no trial has told, only a fixed batch of 1 does: other rows may be a sequence."""
        if self.batches or self.one_by_one is not UNSET:
            return self.one_by_one is True
        batch_axes = {spec.shape[:1] for spec in self.inputs}
        return (1,) in batch_axes and batch_axes <= {(1,), (-1,)}

    @property
    def takes_media(self) -> bool:
        return self.takes_files or self.text is not UNSET

    @property
    def takes_files(self) -> bool:
        return self.image is not UNSET or self.declared_image is not UNSET or self.sound is not UNSET

    @property
    def any_image(self) -> ImageInput | None:
        return self.declared_image or self.image or None

    @property
    def declared_input(self) -> DeclaredImage | SoundInput | None:
        """What the author of the model has declared of its input."""
        return self.declared_image or self.sound or None

    @property
    def media_noun(self) -> str:
        """What messages call one example of a model that takes media."""
        return "recording" if self.sound else "text" if self.text else "image"

    @property
    def length_outputs(self) -> dict[str, str]:
        """Output of shape [1, any, …] -> the output with that length. Unless it is empty, the graph takes one row and a request may have several:
        the node runs each, and pads these outputs with zeros."""
        if self.batches or any(
            spec.shape[:1] != (1,) or -1 in spec.shape[2:] for spec in (*self.inputs, *self.outputs)
        ):
            return {}
        lengths = {spec.name: spec.name + LENGTH_SUFFIX for spec in self.outputs if -1 in spec.shape}
        return lengths if all(TensorSpec(name, "INT64", (1,)) in self.outputs for name in lengths.values()) else {}

    @property
    def has_strings(self) -> bool:
        return any(spec.datatype == "BYTES" for spec in (*self.inputs, *self.outputs))


class CutPoint(Struct, frozen=True):
    """The end of a block, where a model can be cut."""

    tensor: TensorSpec
    """The block's one output, and the one input of the next block. Only its first axis is free."""
    flops: NonNegativeFloat = 0.0
    """Of the block, for one row; 0: unknown."""


class ExitHead(Struct, frozen=True):
    """A side head behind a block. Its file takes the block's border, and gives one FP32 tensor of the shape of the model's output."""

    file: StoredFile
    flops: NonNegativeFloat = 0.0


class EarlyExit(Struct, frozen=True):
    """A row ends behind this block if the largest probability of the side head (its softmax) is at least `threshold`."""

    block: ShortStr
    threshold: Ratio
    share: Ratio = 0.0
    """Of all held-out training rows, those that end here."""


MAX_EXITS: Final = 3
"""Side heads of a model; a table has counts for each choice of them."""
CountsByThreshold = Annotated[tuple[NonNegativeInt, ...], Meta(max_length=64)]


class ExitCounts(Struct, frozen=True):
    """Held-out rows by threshold, if exactly these exits are open and all have that threshold."""

    blocks: Annotated[tuple[ShortStr, ...], Meta(max_length=MAX_EXITS)]
    ended: Annotated[tuple[CountsByThreshold, ...], Meta(max_length=MAX_EXITS)]
    """At each of the exits."""
    spoiled: CountsByThreshold
    """The whole model is right, and the side head at which they end is wrong."""
    mended: CountsByThreshold
    """The reverse."""


class ExitTable(Struct, frozen=True):
    """The side heads on training rows of one node that the job has held out; `fog_learning.serving.exits.choice` reads it."""

    rows: NonNegativeInt
    thresholds: Annotated[tuple[Ratio, ...], Meta(min_length=1, max_length=64)]
    """Falling."""
    counts: Annotated[tuple[ExitCounts, ...], Meta(max_length=2**MAX_EXITS - 1)]


class SessionMemory(Struct, frozen=True):
    """The parts of the estimate for a session."""

    load_bytes: NonNegativeInt
    """The peak while it opens."""
    held_bytes: NonNegativeInt
    """What stays after that."""
    row_bytes: NonNegativeInt
    """The tensors that are alive at once, for each row of a batch."""

    def for_batch(self, rows: int) -> int:
        return max(self.load_bytes, self.held_bytes + rows * self.row_bytes)


class Export(Struct, frozen=True):
    """A version of a model as ONNX files of one precision."""

    precision: Precision
    whole: StoredFile
    signature: Signature
    memory_bytes: NonNegativeInt = 0
    """Estimate for a session with batches of 32 rows, beyond the worker's own memory."""
    flops: NonNegativeFloat = 0.0
    """Of one row; 0: unknown."""
    blocks: Annotated[dict[ShortStr, StoredFile], Meta(max_length=MAX_ITEMS)] = {}
    """Name -> file of each block, in order; their chain equals `whole`."""
    lost: Annotated[dict[ShortStr, Finite], Meta(max_length=MAX_ITEMS)] = {}
    """Metric -> by how much it is worse than in float32, on held-out rows; {}: not measured."""
    held_out_rows: NonNegativeInt = 0
    """On which `lost` was measured."""
    borders: Annotated[dict[ShortStr, CutPoint], Meta(max_length=MAX_ITEMS)] = {}
    """Of each block, in order; {} unless the blocks are a plain chain from one input to one output, with independent rows."""
    exits: Annotated[dict[ShortStr, ExitHead], Meta(max_length=MAX_ITEMS)] = {}
    """Block -> its side head; only with `borders`, and never of the last block."""
    exit_table: ExitTable | None = None
    """None until a node has measured it."""
    notes: Texts | UnsetType = UNSET
    """For the person who has pushed the file: what of it is not used, and what a client has to mind."""
    memory: SessionMemory | UnsetType = UNSET
    """UNSET in an export of an earlier release."""

    def session_bytes(self, rows: int) -> int:
        """The estimate for batches of so many rows."""
        return self.memory.for_batch(rows if self.signature.batches else 1) if self.memory else self.memory_bytes


class Release(Struct, frozen=True):
    """One version as one node is to run it."""

    version: NonNegativeInt
    export: Export
    scale: Scale | None = None
    """This node's numbers, for `Signature.own_scale`."""
    is_stored: bool = field(default=False, name="present")
    """Set by the agent: `export.whole` is in the node's store."""
    split: NodeSplit | None = None
    """Not None: the node runs blocks of the model, and needs no `export.whole`."""
    exits: Annotated[tuple[EarlyExit, ...], Meta(max_length=MAX_ITEMS)] = ()
    """Only with `split`."""

    @property
    def files(self) -> tuple[StoredFile, ...]:
        """Those that the node needs."""
        return (self.export.whole,) if self.split is None else self.files_of(self.split.blocks)

    def files_of(self, blocks: Iterable[int]) -> tuple[StoredFile, ...]:
        """Of these blocks, and of their side heads that are in use."""
        export, names = self.export, list(self.export.blocks)
        exit_files = {each.block: (export.exits[each.block].file,) for each in self.exits}
        return tuple(
            file for index in blocks for file in (export.blocks[names[index]], *exit_files.get(names[index], ()))
        )

    def mark_stored_files(self, is_stored: Callable[[StoredFile], bool]) -> Release:
        """With the agent's marks of the files in the node's store."""
        if self.split is None:
            return replace(self, is_stored=is_stored(self.export.whole))
        return replace(
            self,
            split=replace(
                self.split,
                stored_blocks=tuple(
                    index for index in self.split.blocks if all(map(is_stored, self.files_of([index])))
                ),
            ),
        )


class Deployment(Struct, frozen=True):
    """What one node is to serve; level-triggered. The version that answers does so until `active` is loaded and has passed its self-test."""

    model: Id
    active: Release
    standby: Release | None = None
    """Loaded beside it: the candidate of a rollout, or the version to which that may go back. It answers if `active` cannot be loaded and
    `falls_back`."""
    falls_back: bool = False
    shadow: bool = False
    """`standby` gets copies of requests, and its answers are compared and dropped."""
    attempt: NonNegativeInt = 0
    """Number of the rollout. With a new one, the counts of shadowing begin anew and failed versions are tried again."""
    stable_release: Release | None = field(default=None, name="stable")
    """The job's version, if this node has failed at it and keeps another. It is not loaded: a coordinator without its journal reads it."""
    task: TaskOrNone = ""
    """The node's own, among the rows of its table."""
    is_helper: bool = field(default=False, name="segment")
    """The node takes no requests: it computes blocks for other nodes, of `active` and of `other_releases`."""
    other_releases: Annotated[tuple[Release, ...], Meta(max_length=MAX_ITEMS)] = field(default=(), name="others")
    links: Annotated[tuple[Task, ...], Meta(max_length=MAX_FLEET_ITEMS)] = ()
    """Segments to which the node may have to send activations. It measures the way there."""
    max_batch: NonNegativeInt | UnsetType = UNSET
    """Fewer rows than `method.max_batch`, if the node has no memory for more."""
    compare_on_labels: bool | UnsetType = field(default=UNSET, name="compares")
    """`active` and `standby` answer the node's labelled, held-out rows."""

    @property
    def releases(self) -> tuple[Release, ...]:
        """Those that the node loads, the most urgent first."""
        return (self.active, *(() if self.standby is None else (self.standby,)), *self.other_releases)


class ShadowCounts(Struct, frozen=True):
    """Requests that both versions have computed, since the worker or the attempt began."""

    requests: NonNegativeInt = 0
    agreed: NonNegativeInt = 0
    active_errors: NonNegativeInt = 0
    standby_errors: NonNegativeInt = 0
    active_p95_s: NonNegativeFloat = 0.0
    standby_p95_s: NonNegativeFloat = 0.0
    """Compute times of the same requests, measured in the same way."""
    skipped: NonNegativeInt = 0
    """Further requests, for which the CPU budget had no room."""


class ProviderState(Struct, frozen=True):
    """What computes a model on a node."""

    names: Annotated[tuple[ShortStr, ...], Meta(max_length=8)] = ()
    """Execution providers; several if its blocks differ."""
    note: Annotated[str, Meta(max_length=1000)] = ""
    """For a person: why a preferred one is not used."""


class MeasuredMemory(Struct, frozen=True):
    """The peak of a worker that has loaded one version only."""

    version: NonNegativeInt
    peak_bytes: NonNegativeInt
    rows: NonNegativeInt
    """Of its largest run so far."""


class ServingState(Struct, frozen=True):
    """What a task that serves tells the coordinator."""

    active_version: NonNegativeInt = field(default=0, name="answering")
    """Version; 0: none yet."""
    loaded_versions: Annotated[tuple[NonNegativeInt, ...], Meta(max_length=8)] = field(default=(), name="loaded")
    """Versions that have passed their self-test here."""
    failed_versions: Annotated[dict[NonNegativeInt, Text], Meta(max_length=8)] = field(default={}, name="failed")
    """Version -> why it cannot run here."""
    attempt: NonNegativeInt = 0
    """Of the Deployment to which all this belongs."""
    shadow: ShadowCounts = ShadowCounts()
    url: Annotated[str, Meta(pattern=r"^(https?://[A-Za-z0-9.:_\[\]-]{1,270})?\Z")] = ""
    """Of the worker's HTTP server, without a path; '': it answers over the broker only."""
    no_url_reason: Annotated[str, Meta(max_length=1000)] = field(default="", name="why_no_url")
    """For a person: 'port 8000 of 127.0.0.1 is in use; …'."""
    loading_version: NonNegativeInt = field(default=0, name="loading")
    """Version whose load has begun and not ended, even if it is no longer wanted; 0: none. It tells a load that hangs from a slow download."""
    is_shadowing: bool = field(default=False, name="comparing")
    """A shadowed request is being computed. It tells a computation that hangs from a lack of requests."""
    split: SplitState | None = None
    """Of a task that runs blocks."""
    provider: ProviderState | UnsetType = UNSET
    """Of the version that answers, or of a helper's blocks. A live worker adds it."""
    memory: MeasuredMemory | UnsetType = UNSET
    """A live worker adds this, too."""
    monitor: MonitorState | UnsetType = UNSET
    """And this."""
