"""The keys of a serving job's file that split its model between nodes, and the sizes of the resulting parts.

An `Export` describes the model's ONNX files: `whole` is the full model, `blocks` has the file of each block, and
`borders` the cut point (the tensors that cross) after each. Both the coordinator and the nodes use this module, which does no
I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import prod
from typing import Annotated, Final, Literal

from msgspec import Meta

from fog_common.errors import ConfigError
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.deployment import (
    DEFAULT_MAX_BATCH,
    CrossingTensor,
    Datatype,
    Export,
    SessionMemory,
    StoredFile,
)
from fog_common.wire.serving.split import MAX_HOPS
from fog_common.wire.types import Ratio, ShortStr, ShortStrs, StrictStruct
from fog_learning.core.costs.cut_codecs import BYTES_PER_VALUE, SCALE_BYTES, CutCodec, check_cut_codec, coded_row_bytes
from fog_learning.serving.inference.checks import ITEM_BYTES, has_free_axes
from fog_learning.serving.inference.flat_answers import is_anomaly_detector
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES

NONE: Final = "none"
AUTO: Final = "auto"
ALL: Final = "all"
INPUT: Final = "input"
"""The cut before the first block."""
RUN_FLOPS: Final = 1e9
"""A run along a chain gets no more rows than make this much work, so that the stages overlap on a large model."""
LONG_INPUT: Final = 2048
MAX_LONG_INPUT_BYTES: Final = 100_000_000
"""A stage keeps room for inputs of this length if the model takes any, but no more than this or the model's size."""
FRAME_SHARE: Final = 0.18
"""A compressed frame's share of its raw bytes. With its envelope and its answer, it stays below a fifth."""
MAX_LOSSLESS_FRAME_BYTES: Final = 16_000
"""A frame up to this size would save little, and has no pixels to spare."""

Coding = Literal["plain", "float16", "int8", "bytes", "coded"]
"""How rows are encoded for sending.

- `plain` and `float16` send the values in their own type or as float16.
- `int8` sends the minimum and quantisation step of each of `int8_ranges` as float32, and then one byte per value.
- `bytes` sends integers from 0 to 255 without loss.
- `coded` uses the codec that `activations` names (see `fog_learning.compression.codecs.activations`).
"""


class CutKeys(StrictStruct, kw_only=True):
    """The keys of the `method` section that the coordinator reads, too."""

    cut: ShortStr | ShortStrs = NONE
    """Where the model is split between nodes. With `none`, the node that receives a request runs the whole model. With
    `auto`, the coordinator chooses the cuts from the nodes' memory and measured costs. You can also name up to eight
    blocks, after each of which the next node takes over. `input` is the cut before the first block. By itself it has
    another node run the whole model.
    """
    activations: CutCodec = "float32"
    """The codec for activations that cross a cut: `float32`, `float16`, `int8`, or one such as `{quantize: 4}` or
    `{topk: 0.1}`. With any but `float32`, the answer depends slightly on the cut. It does not apply to inputs.
    """
    helpers: Annotated[int, Meta(ge=1, le=8)] = 3
    """The number of nodes that are kept ready to compute segments of the model for each entry node, the node that
    receives the requests. It gets more if the model needs them, and a spare if it has no room for a fallback.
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
        """Whether the model runs as a single block, from its whole file, on a helper that gets the requests (ADR 106)."""
        signature = export.signature
        is_special = signature.detector or export.parts or is_anomaly_detector(signature) or keeps_first_block(export)
        return self.sends_only_inputs and bool(is_special or not (export.borders and signature.batches))

    def segment_starts(self, export: Export) -> tuple[int, ...]:
        """Return the index of the first block of each segment after the entry, for cuts that are named.

        Raises ConfigError if the model cannot be split that way.
        """
        if self.offloads(export):
            return (0,)
        if self.cuts and not export.borders:
            raise ConfigError(
                f"method.cut: {no_cut_reason(export)}; serve it whole, or on another node with `--cut input`"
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
        if 0 in starts and keeps_first_block(export):
            raise ConfigError(
                "method.cut: the model takes words, text or machines, or scales its inputs by each node's own numbers, "
                "so its first block stays on the entry"
            )
        return starts


def no_cut_reason(export: Export) -> str:
    if export.cutting and export.cutting.problem:
        return f"the model has no place to cut, since {export.cutting.problem}"
    return "its export could not be cut (`fogctl model show` says why)"


def keeps_first_block(export: Export) -> bool:
    """Whether the entry must run that block, which has the tokenizer or the known words, or takes further inputs."""
    signature = export.signature
    return bool(signature.own_scale or signature.text or signature.has_strings or signature.baselines)


def run_rows(export: Export) -> int:
    """Return the most rows in one run of a chain. Photos run singly on a helper that gets the requests."""
    if not export.borders:
        return 1 if export.signature.accepted_image else DEFAULT_MAX_BATCH
    sizes = (each.memory.row_bytes for each in export.borders.values() if each.memory)
    row_limit = MAX_TENSOR_BYTES // max(1, *sizes, export.memory.row_bytes if export.memory else 0)
    return max(1, min(row_limit, int(RUN_FLOPS / max(1.0, sum(block_flops(export))))))


def frame_bytes(image: ImageInput) -> int:
    """Return the size that a compressed frame should not exceed."""
    raw_bytes = prod(image.shape)
    return raw_bytes if raw_bytes <= MAX_LOSSLESS_FRAME_BYTES else int(FRAME_SHARE * raw_bytes)


def _parse_names(value: str | tuple[str, ...], keyword: str) -> tuple[str, ...]:
    if value in (NONE, keyword):
        return ()
    return tuple(name.strip() for name in value.split(",")) if isinstance(value, str) else value


def crossing_before(export: Export, block: int) -> tuple[CrossingTensor, ...]:
    """Return the inputs of the block with this index. One past the last block, they are the model's outputs."""
    signature = export.signature
    kind: Literal["input", "output", "activation"]
    if block == 0:
        specs, kind = signature.inputs, "input"
    elif block == export.block_count:
        specs, kind = signature.outputs, "output"
    else:
        cut_point = list(export.borders.values())[block - 1]
        if cut_point.crossing:
            return cut_point.crossing
        specs, kind = (cut_point.tensor,), "activation"
    return tuple(CrossingTensor(spec, tuple(spec.concrete_shape(1, signature.trial_length)), kind) for spec in specs)


def cut_bytes(export: Export, block: int, activations: CutCodec = "float32", byte_inputs: bool = False) -> int:
    """Return what one row sends into this block. `byte_inputs` says that the model's inputs fit into uint8."""
    coded: Coding = "plain" if activations == "float32" else activations if isinstance(activations, str) else "coded"
    codings: dict[str, Coding] = {"activation": coded, "input": "bytes" if byte_inputs and not block else "plain"}
    return sum(
        packed_bytes(each.spec.datatype, each.shape, codings.get(each.kind, "plain"), activations)
        for each in crossing_before(export, block)
    )


def int8_ranges(shape: Sequence[int]) -> int:
    """Each row gets a range of its own, and so does each token, since a few tokens have far larger values."""
    return prod(shape[:2] if len(shape) == 3 and shape[2] >= 64 else shape[:1])


def packed_bytes(
    datatype: Datatype, shape: Sequence[int], coding: Coding = "plain", codec: CutCodec = "float32"
) -> int:
    """Return the size of an encoded tensor. For `coded` it is 0 unless `codec` is such a one."""
    if coding == "plain" or datatype != "FP32":
        return prod(shape) * ITEM_BYTES[datatype]
    if coding == "coded":
        values = prod(shape[1:])
        return 0 if isinstance(codec, str) or not values else prod(shape[:1]) * coded_row_bytes(codec.scheme, values)
    return prod(shape) * BYTES_PER_VALUE.get(coding, 1) + (2 * SCALE_BYTES * int8_ranges(shape)) * (coding == "int8")


def block_flops(export: Export) -> list[float]:
    """Return each block's FLOPs per row. If unknown, guess 2 per weight, at 4 bytes of the block's file per weight."""
    if not export.borders:
        return [export.flops or export.whole.size_bytes / 2]
    return [cut_point.flops or export.blocks[name].size_bytes / 2 for name, cut_point in export.borders.items()]


def blocks_memory_bytes(export: Export, blocks: Iterable[int]) -> int:
    """Estimate the memory that these blocks need in the process that runs them."""
    return joint_memory_bytes([(export, blocks)])


def streaming_bytes(export: Export) -> int:
    """Return what a node needs beside its own blocks to run all others, if it loads each only while it runs."""
    return max(joint_memory_bytes([(export, [block])], long_inputs=False) for block in range(export.block_count))


def joint_memory_bytes(segments: Iterable[tuple[Export, Iterable[int]]], long_inputs: bool = True) -> int:
    """Do the same for blocks of several versions. A file counts once, and only one block loads or runs at a time."""
    held: dict[StoredFile, int] = {}
    passing_bytes = 0
    for export, indices in segments:
        if not (blocks := list(indices)):
            continue
        memories = _block_memories(export)
        rows = min(run_rows(export), DEFAULT_MAX_BATCH) if export.signature.batches else 1
        for block in blocks:
            file, memory = memories[block]
            held[file] = memory.held_bytes
            run_bytes = rows * memory.row_bytes
            if long_inputs and export.borders and has_free_axes(export.signature):
                long_bytes = LONG_INPUT * memory.row_bytes // export.signature.trial_length
                run_bytes = max(run_bytes, min(long_bytes, MAX_LONG_INPUT_BYTES, export.whole.size_bytes))
            passing_bytes = max(passing_bytes, memory.load_bytes - memory.held_bytes + run_bytes)
    return sum(held.values()) + passing_bytes


def _block_memories(export: Export) -> list[tuple[StoredFile, SessionMemory]]:
    """A block that was stored without an estimate gets its file's share of the whole model's."""
    whole = export.memory or SessionMemory(export.memory_bytes, export.whole.size_bytes, 0)
    if not export.borders:
        return [(export.whole, whole)]

    def share(file: StoredFile) -> SessionMemory:
        fraction = file.size_bytes / max(1, export.whole.size_bytes)
        return SessionMemory(int(fraction * whole.load_bytes), int(fraction * whole.held_bytes), whole.row_bytes)

    return [(export.blocks[name], each.memory or share(export.blocks[name])) for name, each in export.borders.items()]
