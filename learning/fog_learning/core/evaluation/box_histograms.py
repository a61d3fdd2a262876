"""Histograms of the scores that a detector gives its boxes, one for each class. Those of several nodes can be added.

Average precision depends only on the order of the right and wrong boxes, so bins of a fixed width would fail for scores
that lie close together. Instead, the best boxes of a class have a bin each, and a later bin holds a small share of the
boxes before it. Its score is their median.

An evaluation is a dict of at most MAX_ITEMS numbers, which is too few for these bins. The histograms are therefore
compressed into text, and travel in the names `boxes/PART/TEXT`. This module needs no numpy.
"""

from __future__ import annotations

import base64
import struct
import zlib
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, islice, pairwise
from operator import itemgetter
from typing import Final, NamedTuple

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Metrics
from fog_common.wire.data.boxes import DEFAULT_MIN_SCORE

BOXES_PREFIX: Final = "boxes/"
MAX_BOX_CLASSES: Final = 100
MAX_BOXES_PER_CLASS: Final = 100
"""As in COCO, only this many boxes of a class count in one photo."""
OVERLAP_LEVELS: Final = 10
"""A box is judged at an intersection over union of 0.5, 0.55 and so on up to 0.95."""
_MAX_OBJECTS_PER_PHOTO: Final = 100_000
_MAX_BINS: Final = 12_000
_MAX_PARTS: Final = 600
_PART_LENGTH: Final = 116
_FINEST_SHARE: Final = 0.01
"""The size of a bin as a share of the boxes before it. It grows if the histograms do not fit into a message."""
_WORD_BYTES: Final = 8
_MAX_BYTES: Final = _WORD_BYTES * (2 + 2 * MAX_BOX_CLASSES + (2 + OVERLAP_LEVELS) * _MAX_BINS)


def score_key(score: float) -> int:
    """Return the bits of a score as a float32. For scores from 0 to 1, they are in the same order as the scores."""
    return int.from_bytes(struct.pack("<f", score), "little")


def key_score(key: int) -> float:
    """Reverse `score_key`."""
    return float(struct.unpack("<f", key.to_bytes(4, "little"))[0])


SERVED_KEY: Final = score_key(DEFAULT_MIN_SCORE)
"""No bin has boxes on both sides of this score, from which a served model reports them unless another is chosen."""
CANDIDATE_SCORES: Final = tuple(percent / 100 for percent in range(5, 96))
"""The scores that may be chosen instead. No bin crosses these either, as long as the finest bins fit into a message."""
_CANDIDATE_KEYS: Final = tuple(map(score_key, CANDIDATE_SCORES))
HIGHEST_KEY: Final = score_key(1.0)


class Bin(NamedTuple):
    key: int
    """The `score_key` of the boxes."""
    boxes: int
    hits: tuple[int, ...]
    """How many of the boxes have found an object, at each level of overlap or only at the first."""


class ClassHistogram(NamedTuple):
    objects: int
    """The number of labelled objects."""
    bins: list[Bin]
    """The best first. Bins with the same score are in the order of their photos."""
    levels: int = OVERLAP_LEVELS
    """The length of each bin's `hits`."""


def check_class_count(class_count: int) -> None:
    """Raise ConfigError if a detector with this many classes cannot be evaluated."""
    if class_count > MAX_BOX_CLASSES:
        raise ConfigError(
            f"a detector can learn at most {MAX_BOX_CLASSES} classes, and this job has {class_count}; "
            "merge or remove classes in the labels, and check that all nodes spell them alike"
        )


def packed_histograms_of(metrics: Metrics) -> Metrics:
    return {name: value for name, value in metrics.items() if name.startswith(BOXES_PREFIX)}


def without_box_histograms(metrics: Metrics) -> Metrics:
    return {name: value for name, value in metrics.items() if not name.startswith(BOXES_PREFIX)}


def add_histograms(addends: Iterable[Sequence[ClassHistogram]]) -> list[ClassHistogram]:
    """Add up the histograms of several nodes, which must have the same classes and levels."""
    return [
        ClassHistogram(
            sum(histogram.objects for histogram in of_class),
            sorted((entry for histogram in of_class for entry in histogram.bins), key=itemgetter(0), reverse=True),
            of_class[0].levels,
        )
        for of_class in zip(*addends, strict=True)
    ]


def pack_histograms(histograms: Sequence[ClassHistogram]) -> Metrics:
    """Return the entries of an evaluation for these histograms, with bins that are as fine as a message allows."""
    share = _FINEST_SHARE
    while True:
        edges = _CANDIDATE_KEYS if share == _FINEST_SHARE else (SERVED_KEY,)
        spans = [list(_spans_to_merge(histogram.bins, share, edges)) for histogram in histograms]
        excess = sum(map(len, spans)) / _MAX_BINS
        if excess <= 1:
            text = _to_text(
                [
                    ClassHistogram(objects, [_merged(bins[span]) for span in class_spans], levels)
                    for (objects, bins, levels), class_spans in zip(histograms, spans, strict=True)
                ]
            )
            excess = len(text) / (_MAX_PARTS * _PART_LENGTH)
            if excess <= 1:
                parts = (text[start : start + _PART_LENGTH] for start in range(0, len(text), _PART_LENGTH))
                return {f"{BOXES_PREFIX}{number:03}/{part}": 1.0 for number, part in enumerate(parts)}
        share *= 1.1 * excess**1.5  # the number of bins falls more slowly than their size grows


def unpack_histograms(metrics: Metrics, photos: float) -> list[ClassHistogram] | None:
    """Return the histograms in an evaluation, or None if it has none that this many photos could have given."""
    names = sorted(packed_histograms_of(metrics))
    if not 0 < len(names) <= _MAX_PARTS:
        return None
    try:
        histograms = _from_text("".join(name.rpartition("/")[2] for name in names))
    except (ValueError, zlib.error, struct.error):
        return None
    return histograms if all(_is_possible(histogram, photos) for histogram in histograms) else None


def _is_possible(histogram: ClassHistogram, photos: float) -> bool:
    objects, bins, _ = histogram
    return (
        objects <= _MAX_OBJECTS_PER_PHOTO * photos
        and all(key >= 0 and boxes > 0 and max(hits) <= boxes for key, boxes, hits in bins)
        and sum(entry.boxes for entry in bins) <= MAX_BOXES_PER_CLASS * photos
        and all(sum(at_level) <= objects for at_level in zip(*(entry.hits for entry in bins), strict=True))
    )


def _spans_to_merge(bins: Sequence[Bin], share: float, edges: Sequence[int]) -> Iterator[slice]:
    """Divide the bins into runs, each of which is one bin or holds at most `share` of the boxes before it.

    No run crosses one of the `edges`, which are keys in rising order.
    """
    start = boxes_before = boxes_in_span = 0
    for index, (key, boxes, _) in enumerate(bins):
        crosses_edge = bisect_right(edges, key) != bisect_right(edges, bins[start].key)
        if boxes_in_span and (boxes_in_span + boxes > share * boxes_before or crosses_edge):
            yield slice(start, index)
            start = index
            boxes_before += boxes_in_span
            boxes_in_span = 0
        boxes_in_span += boxes
    if bins:
        yield slice(start, len(bins))


def _merged(bins: Sequence[Bin]) -> Bin:
    if len(bins) == 1:
        return bins[0]
    keys, boxes, hits = zip(*bins, strict=True)
    total = sum(boxes)
    median_key = next(key for key, so_far in zip(keys, accumulate(boxes), strict=True) if 2 * so_far >= total)
    return Bin(median_key, total, tuple(map(sum, zip(*hits, strict=True))))


def _to_text(histograms: Sequence[ClassHistogram]) -> str:
    """Write the histograms column by column, and put the bytes of equal rank together, which compresses best."""
    bins = [entry for histogram in histograms for entry in histogram.bins]
    words = [len(histograms), histograms[0].levels]
    words += (histogram.objects for histogram in histograms)
    words += (len(histogram.bins) for histogram in histograms)
    for histogram in histograms:
        keys = [HIGHEST_KEY, *(entry.key for entry in histogram.bins)]
        words += (higher - lower for higher, lower in pairwise(keys))
    words += (entry.boxes for entry in bins)
    for column in zip(*(entry.hits for entry in bins), strict=True):
        words += column
    raw = struct.pack(f"<{len(words)}Q", *words)
    by_rank = b"".join(raw[rank::_WORD_BYTES] for rank in range(_WORD_BYTES))
    return base64.urlsafe_b64encode(zlib.compress(by_rank)).decode()


def _from_text(text: str) -> list[ClassHistogram]:
    """Reverse `_to_text`. Raise ValueError, zlib.error or struct.error if the text is damaged."""
    decompressor = zlib.decompressobj()
    by_rank = decompressor.decompress(base64.urlsafe_b64decode(text), _MAX_BYTES + 1)
    if not decompressor.eof:
        raise ValueError("the histograms are cut off or too large")
    word_count = len(by_rank) // _WORD_BYTES
    raw = bytearray(len(by_rank))
    for rank in range(_WORD_BYTES):
        raw[rank::_WORD_BYTES] = by_rank[rank * word_count : (rank + 1) * word_count]
    words = iter(struct.unpack(f"<{word_count}Q", raw))
    class_count, levels = islice(words, 2)
    if not 0 < class_count <= MAX_BOX_CLASSES or levels not in (1, OVERLAP_LEVELS):
        raise ValueError("the number of classes or levels is out of range")
    objects = list(islice(words, class_count))
    lengths = list(islice(words, class_count))
    bin_count = sum(lengths)
    if bin_count > _MAX_BINS or word_count != 2 + 2 * class_count + (2 + levels) * bin_count:
        raise ValueError("the histograms do not have the size that they state")
    keys = [HIGHEST_KEY - drop for length in lengths for drop in accumulate(islice(words, length))]
    boxes, *hit_columns = (list(islice(words, bin_count)) for _ in range(1 + levels))
    bins = map(Bin, keys, boxes, zip(*hit_columns, strict=True))
    return [
        ClassHistogram(count, list(islice(bins, length)), levels)
        for count, length in zip(objects, lengths, strict=True)
    ]
