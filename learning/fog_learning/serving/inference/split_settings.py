"""The keys of a serving job's file that split its model between nodes, and the sizes of the resulting parts.

A model is a sequence of blocks of layers, and can be cut between any two. The entry node receives the requests and
computes the first blocks. Helper nodes compute the later segments, each a range of blocks. A side head is a small
classifier after a block, at which a confident row (example) can exit early.

An `Export` describes the model's ONNX files: `whole` is the full model, `blocks` has the file of each block, and
`borders` the cut point (the output tensor) of each. Both the coordinator and the nodes use this module, which does no
I/O.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import prod
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from fog_common.errors import ConfigError
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.deployment import DEFAULT_MAX_BATCH, Export, TensorSpec
from fog_common.wire.serving.split import MAX_HOPS
from fog_common.wire.types import Ratio, ShortStr, ShortStrs
from fog_learning.core.costs.cut_codecs import BYTES_PER_VALUE, SCALE_BYTES, CutCodec, check_cut_codec, coded_row_bytes
from fog_learning.serving.inference.checks import ITEM_BYTES, has_free_axes
from fog_learning.serving.inference.flat_answers import is_anomaly_detector

NONE: Final = "none"
AUTO: Final = "auto"
ALL: Final = "all"
INPUT: Final = "input"
"""The cut before the first block."""
SESSION_MEMORY_FACTOR: Final = 4
"""The memory that an ONNX model needs while it loads, as a multiple of its file size."""
FRAME_SHARE: Final = 0.18
"""A compressed frame's share of its raw bytes. With its envelope and its answer, it stays below a fifth."""
MAX_LOSSLESS_FRAME_BYTES: Final = 16_000
"""A frame up to this size would save little, and has no pixels to spare."""

Coding = Literal["plain", "float16", "int8", "bytes", "coded"]
"""How rows are encoded for sending.

- `plain` and `float16` send the values in their own type or as float16.
- `int8` sends each row's minimum and quantisation step as float32, and then one byte per value.
- `bytes` sends integers from 0 to 255 without loss.
- `coded` uses the codec that `activations` names (see `fog_learning.compression.codecs.activations`).
"""


class CutKeys(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The keys of the `method` section that the coordinator reads, too."""

    cut: ShortStr | ShortStrs = NONE
    """Where the model is split between nodes. With `none`, the node that receives a request runs the whole model. With
    `auto`, that node chooses the cuts from measured costs. You can also name up to three blocks, after each of which
    the next node takes over. `input` is the cut before the first block. By itself it has another node run the whole
    model, which works for every model.
    """
    activations: CutCodec = "float32"
    """The codec for activations that cross a cut: `float32`, `float16`, `int8`, or one such as `{quantize: 4}` or
    `{topk: 0.1}`. With any but `float32`, the answer depends slightly on the cut. It does not apply to inputs.
    """
    helpers: Annotated[int, Meta(ge=1, le=8)] = 3
    """The number of nodes that are kept ready to compute segments of the model for each entry node, the node that
    receives the requests.
    """
    fallback: bool = True
    """If `true`, an entry node with enough memory keeps the whole model loaded, and answers by itself while its helpers
    are unavailable.
    """
    probe_s: Annotated[float, Meta(ge=1, le=86_400)] = 5.0
    """With `cut: auto`, the shortest time between measurements of a link, in seconds. Links are measured only while
    requests arrive.
    """
    low_battery: Ratio = 0.2
    """When a node's battery charge falls below this fraction, saving its energy takes priority over
    `placement.objective`.
    """
    exits: ShortStr | ShortStrs = NONE
    """Which side heads may answer early: `none`, `all`, or those after the named blocks."""
    exit_loss: Annotated[float, Meta(ge=0, le=100.0)] = 0.5
    """How many percentage points of accuracy early exits may cost."""

    @property
    def cuts(self) -> tuple[str, ...]:
        """The names of the cuts. Empty for `none` and `auto`."""
        return _parse_names(self.cut, AUTO)

    @property
    def exit_blocks(self) -> tuple[str, ...] | None:
        """The blocks after which rows may exit early. None means all that have a side head."""
        return None if self.exits == ALL else _parse_names(self.exits, ALL)

    @property
    def is_cut(self) -> bool:
        return self.cut == AUTO or bool(self.cuts)

    @property
    def runs_by_blocks(self) -> bool:
        """Whether nodes run the model's blocks in place of its whole file."""
        return self.is_cut or self.exit_blocks != ()

    def check(self) -> None:
        """Raise ConfigError for keys that are invalid whatever the model is."""
        check_cut_codec(self.activations, "method.activations")
        if len(self.cuts) > MAX_HOPS:
            raise ConfigError(f"method.cut: at most {MAX_HOPS} cuts, got {len(self.cuts)}")
        if len(self.cuts) > self.helpers:
            raise ConfigError(f"method.helpers: {len(self.cuts)} cuts need as many helpers, got {self.helpers}")
        if self.activations != "float32" and not self.is_cut:
            raise ConfigError(
                "method.activations: without a cut, no activations are sent; set `cut: auto` or remove the key"
            )
        if self.exit_loss != CutKeys().exit_loss and self.exit_blocks == ():
            raise ConfigError("method.exit_loss: no exit is enabled; set `exits: all` or remove the key")

    @property
    def sends_only_inputs(self) -> bool:
        """Whether one helper computes all of the model, for every row."""
        return self.cuts == (INPUT,) and self.exit_blocks == ()

    def offloads(self, export: Export) -> bool:
        """Whether the model runs as a single block, from its whole file, because its blocks cannot serve (ADR 106)."""
        return self.sends_only_inputs and (export.signature.own_scale or _why_not_split(export) is not None)

    def segment_starts(self, export: Export) -> tuple[int, ...]:
        """Return the index of the first block of each segment after the entry, for cuts that are named.

        Raises ConfigError if the model cannot be split that way.
        """
        if self.offloads(export):
            return (0,)
        if reason := _why_not_split(export):
            raise ConfigError(
                f"method.cut, method.exits: {reason}; serve it whole, or on another node with `--cut input` alone"
            )
        cut_points = [INPUT, *export.borders][:-1]  # a cut after the last block would leave nothing to compute
        for name in self.cuts:
            if name not in cut_points:
                raise ConfigError(
                    f"method.cut: expected auto, none or some of {', '.join(cut_points)}, got {name[:80]!r}"
                )
        starts = tuple(map(cut_points.index, self.cuts))
        if list(starts) != sorted(set(starts)):
            raise ConfigError(f"method.cut: name each cut once, in the model's order: {', '.join(cut_points)}")
        if 0 in starts and export.signature.own_scale:  # each node normalises inputs with its own statistics
            raise ConfigError(
                "method.cut: the model scales its inputs by each node's own numbers, "
                "so its first block stays on the entry"
            )
        return starts


def _why_not_split(export: Export) -> str | None:
    signature = export.signature
    if signature.text:
        return "a model that takes text cannot be split"
    if signature.has_strings:
        return "a model that takes words cannot be split"
    if signature.detector:
        return "a model that finds objects cannot be split"
    if not export.borders and is_anomaly_detector(signature):
        return "an anomaly detector cannot be split"
    if export.parts:
        return "a model from sums on a pretrained base cannot be split"
    if not export.borders or has_free_axes(signature):
        return "only a chain of blocks with one input can be split, such as the result of training on one source"
    return None


def offloaded_batch(export: Export) -> int:
    """Return the most rows in one run of a model without cut points. Photos run singly, which needs the least memory."""
    return 1 if export.signature.accepted_image else DEFAULT_MAX_BATCH


def frame_bytes(image: ImageInput) -> int:
    """Return the size that a compressed frame should not exceed."""
    raw_bytes = prod(image.shape)
    return raw_bytes if raw_bytes <= MAX_LOSSLESS_FRAME_BYTES else int(FRAME_SHARE * raw_bytes)


def _parse_names(value: str | tuple[str, ...], keyword: str) -> tuple[str, ...]:
    if value in (NONE, keyword):
        return ()
    return tuple(name.strip() for name in value.split(",")) if isinstance(value, str) else value


def tensor_before(export: Export, block: int) -> TensorSpec:
    """Return the input of the block with this index. One past the last block, that is the model's output."""
    if block == 0:
        return export.signature.inputs[0]
    return list(export.borders.values())[block - 1].tensor


def coding_before(export: Export, block: int, activations: CutCodec, byte_inputs: bool) -> Coding:
    """Return how a block's input is usually encoded. `byte_inputs` says that the model's inputs fit into uint8."""
    if tensor_before(export, block).datatype != "FP32":
        return "plain"
    if block == 0:
        return "bytes" if byte_inputs else "plain"
    if activations == "float32":
        return "plain"
    return activations if isinstance(activations, str) else "coded"


def row_bytes(tensor: TensorSpec, coding: Coding = "plain", activations: CutCodec = "float32") -> int:
    """Return the size of one encoded row. For `coded` it is 0 unless `activations` is such a codec."""
    values = prod(tensor.shape[1:])
    if coding == "plain":
        return values * ITEM_BYTES[tensor.datatype]
    if coding == "coded":
        return 0 if isinstance(activations, str) or not values else coded_row_bytes(activations.scheme, values)
    header_bytes = 2 * SCALE_BYTES if coding == "int8" else 0  # the row's minimum and quantisation step
    return values * BYTES_PER_VALUE.get(coding, 1) + header_bytes


def block_flops(export: Export) -> list[float]:
    """Return each block's FLOPs per row. If unknown, guess 2 per weight, at 4 bytes of the block's file per weight."""
    if not export.borders:
        return [export.flops or export.whole.size_bytes / 2]
    return [cut_point.flops or export.blocks[name].size_bytes / 2 for name, cut_point in export.borders.items()]


def blocks_memory_bytes(export: Export, blocks: Iterable[int]) -> int:
    """Estimate the memory that these blocks need in the process that runs them."""
    files = list(export.blocks.values())
    sizes = [files[index].size_bytes for index in blocks]
    if not sizes:
        return 0
    # What the full model needs beyond its weights is counted in full, however few of its blocks are loaded.
    working_bytes = max(0, export.memory_bytes - SESSION_MEMORY_FACTOR * export.whole.size_bytes)
    return SESSION_MEMORY_FACTOR * sum(sizes) + working_bytes
