"""Finds the captured inputs that are near copies of each other, such as a camera's frames or overlapping windows.

Nothing marks a stream, so the inputs themselves must show it. Likeness alone does not: independent parts of one kind
look alike too, and in a table with two columns every row has close neighbours. Rows belong to a stream if those that
were captured one after the other are alike more often than chance explains, or if they share a run of readings.

Some dependence goes unnoticed: windows that are each scaled on their own, texts that are not equal, and noisy copies
that lie far apart in the traffic, above all if an input is a single value. Such rows may count as independent.

Distances are squared, and are measured as a share of the distance between two unrelated rows of the same store.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, TypeAlias

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.messages import InferTensors

Array: TypeAlias = NDArray[Any]

NEAR: Final = 0.25
"""Two rows of a stream are near copies below this distance, which is a correlation of 0.75."""
STILL: Final = 0.2
STILL_WITH_FEW_VALUES: Final = 0.02
"""Rows that stay within this distance for long show one scene. With few values, a mere drift comes closer."""
MANY_VALUES: Final = 16
SAME_SCENE: Final = 0.02
SAME_SCENE_IN_PICTURES: Final = 0.1
"""A row of a stream that comes this close to an earlier scene shows it again."""
SAME_PICTURE: Final = 0.03**2
"""Two pictures show the same scene, whenever they were taken, if they differ by this share of their own contrast."""
MAX_LAG: Final = 16
"""How many rows may lie between two neighbours of one stream, since several streams can take turns."""
MAX_TURNS: Final = 8
LONGEST_REACH: Final = 128
"""How many rows before and after a row can tell whether it belongs to a stream."""
STRONG_EVIDENCE: Final = 10.0
WEAK_EVIDENCE: Final = 3.0
"""Evidence is minus the logarithm of a probability. Weak evidence counts only if most rows nearby have it too."""
CELLS_BY_AXES: Final = {1: 256, 2: 32, 3: 10}
"""To how many cells each axis of an input is averaged, by its number of axes."""
RUN_VALUES: Final = 8
MAX_SERIES_VALUES: Final = 16_384


class Sketch(Struct, frozen=True):
    """What is needed of an input to compare it with others."""

    cells: Array
    """The averaged values, with the shape (channels, cells). Each column of a table is a channel."""
    contrast: float = 0.0
    """The variance across a picture. It is 0 for any other input."""
    envelope: Array | None = None
    """The level and the amplitude of each channel of a window, which do not depend on its phase."""
    series: bytes = b""
    first_run: bytes = b""
    """The first readings of a window, unless they are so even that another window could have them by chance."""

    def continues(self, earlier: Sketch) -> bool:
        """Whether this window begins inside an earlier one."""
        if not self.first_run:
            return False
        position = earlier.series.find(self.first_run)
        return position > 0 and position != self.series.find(self.first_run)


def sketch_of(inputs: InferTensors) -> Sketch:
    """Summarise one stored row. Texts and words are left out."""
    arrays = [tensor_array(tensor).squeeze() for tensor in inputs if tensor.datatype != "BYTES" and tensor.data]
    if not arrays:
        return Sketch(np.zeros((0, 1)))
    values = arrays[0] if len(arrays) == 1 else np.concatenate([array.ravel() for array in arrays])
    values = np.atleast_1d(values).astype(np.float64)
    if not np.abs(values).max() < 1e30:
        values = np.nan_to_num(values).clip(-1e30, 1e30)
    shape = inputs[0].shape
    if len(arrays) == 1 and len(shape) >= 4 and shape[2] > 1 and values.ndim >= 2:
        planes = values.reshape(-1, *values.shape[-2:])
        if planes.shape[2] <= 4 < planes.shape[0]:
            planes = np.moveaxis(planes, 2, 0)
        cells = _averaged(planes)
        return Sketch(cells.reshape(1, -1), contrast=float(cells.var((1, 2)).mean()))
    if values.ndim > 2:
        values = values.reshape(-1, values.shape[-1])
    series = values.ravel()[:MAX_SERIES_VALUES].astype(np.float32).tobytes()
    first_run = _first_run(values)
    if values.ndim == 1 and len(shape) < 3:
        return Sketch(_averaged(values)[:, None], series=series, first_run=first_run)
    channels = np.atleast_2d(values)
    if channels.shape[0] > channels.shape[1]:
        channels = channels.T  # time is the longer axis
    envelope = np.concatenate([_averaged(channels.mean(1)), _averaged(np.sqrt(channels.std(1)))])[:, None]
    return Sketch(_averaged(channels), envelope=envelope, series=series, first_run=first_run)


def _averaged(values: Array) -> Array:
    cell_count = CELLS_BY_AXES[values.ndim]
    for axis, length in enumerate(values.shape):
        if length > cell_count:
            starts = np.arange(cell_count) * length // cell_count
            values = np.add.reduceat(values, starts, axis) * (cell_count / length)
    return values


def _first_run(values: Array) -> bytes:
    channels = values if values.ndim == 2 and values.shape[1] >= RUN_VALUES else values.reshape(1, -1)
    runs = channels[:, : min(RUN_VALUES, channels.shape[1] // 2)].astype(np.float32)
    return next((run.tobytes() for run in runs if len(set(run.tolist())) >= max(4, len(run) - 2)), b"")


class Likeness:
    """How the rows of a sequence resemble each other, and other rows of their store.

    `sketches` all have one shape and come from different inputs. The first `count` are the sequence, in the order of
    capture. `sample` holds the indices of a random sample of the store, which shows what unrelated rows are.
    """

    def __init__(self, sketches: Sequence[Sketch], count: int, sample: Sequence[int]) -> None:
        self._sketches = sketches
        cells = np.stack([sketch.cells for sketch in sketches])
        contrasts = np.array([sketch.contrast for sketch in sketches])
        self.is_picture = bool(contrasts.any())
        points = standardised(cells, count, sample)
        self._distances, self._near, self._in_stream = _compare(points, count, sample)
        self.is_crowded = _is_crowded(points[sample])
        """Whether much of the sample is alike, and so may be one scene that was not recognised at first."""
        self.same_scene = np.zeros_like(self._near)
        """Whether a row of the sequence shows the scene of another row again, however much later."""
        if points.shape[1] >= MANY_VALUES:
            self.same_scene = self._distances < (SAME_SCENE_IN_PICTURES if self.is_picture else SAME_SCENE)
            self.same_scene &= self._in_stream[:, None]
        if self.is_picture:
            pixels = cells[:, 0] - cells[:, 0].mean(0)
            same_picture = _distances(pixels, count) < SAME_PICTURE * pixels.shape[1] * contrasts[:count, None]
            np.fill_diagonal(same_picture, False)
            self.same_scene |= same_picture
            self._near |= same_picture
            self._in_stream |= same_picture.any(1)
        self.earlier_neighbours = [self._earlier_neighbours(row) for row in range(count)]
        """For each row, the near copies among the rows just before it, the latest first."""
        self.follows_on = np.zeros(count, bool)
        """Whether a window goes on with the signal of the one before, as a vibration does at another phase."""
        envelopes = [sketch.envelope for sketch in sketches if sketch.envelope is not None]
        if len(envelopes) == len(sketches) and len({envelope.shape for envelope in envelopes}) == 1:
            _, near, in_stream = _compare(standardised(np.stack(envelopes), count, sample), count, sample)
            self.follows_on[1:] = near.diagonal(-1)[: count - 1] & in_stream[1:] & in_stream[:-1]

    def resembles(self, row: int, earlier: int) -> bool:
        """Whether a row is a near copy of an earlier one of its stream."""
        if self._in_stream[row]:
            # A row that is hardly farther from the earlier one than from its neighbour differs from both by noise.
            noise = [self._distances[row, other] for other in self.earlier_neighbours[row] if self._near[row, other]]
            if self._near[row, earlier] or (noise and self._distances[row, earlier] < 2 * noise[0]):
                return True
        return self._sketches[row].continues(self._sketches[earlier])

    def _earlier_neighbours(self, row: int) -> list[int]:
        first = max(0, row - MAX_LAG)
        found = set()
        if self._in_stream[row]:
            found.update((first + np.flatnonzero(self._near[row, first:row] & self._in_stream[first:row])).tolist())
        sketch = self._sketches[row]
        if sketch.first_run:
            found.update(earlier for earlier in range(first, row) if sketch.continues(self._sketches[earlier]))
        return sorted(found, reverse=True)


def standardised(cells: Array, count: int, sample: Sequence[int]) -> Array:
    """Return a point for each row, in which all channels weigh the same."""
    if cells.shape[2] == 1 and count > 2:
        # A column that rises with nearly every row is a counter or a clock, and says nothing about the scene.
        is_counter = (np.diff(cells[:count, :, 0], axis=0) > 0).mean(0) > 0.98
        cells = cells[:, ~is_counter]
    # Leave out the hundredth that lies farthest out, so that one wild reading does not make all others look alike.
    sampled = cells[sample]
    deviations = ((sampled - sampled.mean(0)) ** 2).sum((1, 2))
    usual = sampled[np.argsort(deviations)[: len(sample) - (len(sample) + 50) // 100]]
    spreads = np.sqrt(usual.var(0).mean(1))
    varies = spreads > 0
    points = (cells - usual.mean(0))[:, varies] / spreads[varies, None]
    return np.asarray(points.reshape(len(cells), -1).clip(-1e6, 1e6))


def _distances(points: Array, count: int) -> Array:
    """Return the squared distance from each of the first `count` points to all points."""
    points = points.astype(np.float32)
    norms = np.einsum("ij,ij->i", points, points)
    return np.asarray(norms[:count, None] + norms - 2 * (points[:count] @ points.T))


def _compare(points: Array, count: int, sample: Sequence[int]) -> tuple[Array, Array, Array]:
    """Return the distances from the sequence to all points, which of them are near, and which rows are in a stream."""
    if not points.shape[1] or len(sample) < 2:
        return np.ones((count, len(points))), np.zeros((count, len(points)), bool), np.zeros(count, bool)
    distances = _distances(points, count) / (2 * points.shape[1])
    np.fill_diagonal(distances, np.inf)
    # Unusual rows lie farther from everything, so their own distance from the mean is their measure.
    halves = (points**2).mean(1).astype(np.float32) / 2
    near = distances < NEAR * np.maximum(halves[:count, None] + halves, 1)
    has_many_values = points.shape[1] >= MANY_VALUES
    still = distances < (STILL if has_many_values else STILL_WITH_FEW_VALUES)
    return distances, near, _stream_rows(near, still, sample, has_many_values)


def _is_crowded(points: Array) -> bool:
    if not points.shape[1]:
        return False
    return bool((((points - np.median(points, 0)) ** 2).mean(1) < STILL).mean() > 0.5)


def _stream_rows(near: Array, still: Array, sample: Sequence[int], has_many_values: bool) -> Array:
    """Return for each row of the sequence whether the rows around it resemble it more often than by chance."""
    count = len(near)
    near_around = _RowsAround(near[:, :count])
    still_around = _RowsAround(still[:, :count])
    near_chance = _chance(near[:, sample].sum(1), len(sample))
    still_chance = _chance(still[:, sample].sum(1), len(sample))
    # After a drift, independent rows resemble each other more than they do the sample. So the chance is also taken
    # from the rows that are a little farther away. The closest of those are alike in a slow stream too, hence a limit.
    for reach, max_chance in ((LONGEST_REACH, 1.0), (3 * MAX_LAG, 0.5)):
        for first, last in ((-reach, -MAX_LAG), (MAX_LAG, reach)):
            hits, rows = near_around.count(first, last)
            local_chance = np.where(hits > 0, _chance(hits, np.maximum(rows, MAX_LAG)), 0)
            near_chance = np.maximum(near_chance, np.minimum(local_chance, max_chance))
    # With few values these chances are rough, so most rows must be alike, or else far more than were expected.
    min_share = np.minimum(0.75, 3 * near_chance) * (not has_many_values)
    reaches = (1, 3, MAX_LAG)
    near_evidence = np.max([near_around.evidence(reach, near_chance, min_share) for reach in reaches], 0)
    still_evidence = np.max(
        [still_around.evidence(reach, still_chance, min_share) for reach in (*reaches, LONGEST_REACH)], 0
    )
    evidence = np.maximum(near_evidence, still_evidence)
    has_weak_evidence = (evidence if has_many_values else still_evidence) > WEAK_EVIDENCE
    weak_rows_around = np.convolve(has_weak_evidence, np.ones(2 * MAX_LAG + 1))[MAX_LAG:-MAX_LAG]
    in_stream = (evidence > STRONG_EVIDENCE) | (has_weak_evidence & (weak_rows_around > MAX_LAG))
    turn_chance = still_chance if has_many_values else np.maximum(still_chance, near_chance / 2)
    for turns in range(2, MAX_TURNS + 1):
        in_stream |= _take_turns(still[:, :count], turn_chance, turns)
    # The evidence is weak at the ends of a scene. So it also holds for close copies nearby, and for a whole run of
    # rows that each resemble the last.
    copies_in_stream, _ = _RowsAround(still[:, :count] & in_stream).count(-MAX_LAG, MAX_LAG)
    in_stream |= (copies_in_stream > 0) & (still_chance < 0.2)
    runs = np.cumsum([True, *~near.diagonal(-1)[: count - 1]])
    if not has_many_values and _is_smooth(near[:, :count]):
        in_stream |= np.bincount(runs)[runs] > 1
    return np.isin(runs, runs[in_stream])


def _is_smooth(near: Array) -> bool:
    """Whether nearly all rows resemble the one before them, and clearly fewer resemble those a little earlier.

    With one column, any two rows are alike so often that only the sequence as a whole can show a stream.
    """
    if len(near) < 3 * MAX_LAG:
        return False
    next_share = near.diagonal(-1).mean()
    later_share = near.diagonal(-2 * MAX_LAG).mean()
    return bool(next_share > 0.7 and next_share - later_share > 3 / np.sqrt(len(near)))


def _take_turns(is_alike: Array, chance: Array, turns: int) -> Array:
    """Return the rows that belong to one of `turns` streams which take turns, so that every such row is alike."""
    count = len(is_alike)
    goes_on = np.zeros(-(-count // turns) * turns, bool)
    goes_on[turns:count] = is_alike.diagonal(-turns)
    runs = (~goes_on).reshape(-1, turns).cumsum(0) * turns + np.arange(turns)
    runs = runs.ravel()[:count]
    links = np.bincount(runs)[runs] - 1
    # Several numbers of turns are tried, so more evidence is needed.
    return np.asarray((links > 2) & (-links * np.log(chance) > STRONG_EVIDENCE + 2))


def _chance(hits: Array, rows: Array | int) -> Array:
    """Estimate a probability, one standard error on the high side."""
    share = (hits + 0.5) / (rows + 1)
    return np.asarray(np.minimum(share + np.sqrt(share * (1 - share) / (rows + 1)), (1 + share) / 2))


class _RowsAround:
    """Counts for each row of a sequence how many of the rows around it are like it."""

    def __init__(self, is_alike: Array) -> None:
        self._rows = np.arange(len(is_alike))
        self._totals = np.pad(is_alike.cumsum(1, dtype=np.int16), ((0, 0), (1, 0)))

    def count(self, first: int, last: int) -> tuple[Array, Array]:
        """Return how many of the rows from the offset `first` to `last` are alike, and how many there are."""
        starts = (self._rows + first).clip(0, len(self._rows))
        ends = (self._rows + last + 1).clip(0, len(self._rows))
        return self._totals[self._rows, ends] - self._totals[self._rows, starts], ends - starts

    def evidence(self, reach: int, chance: Array, min_share: Array) -> Array:
        """Return the exponent of Chernoff's bound on so many rows within `reach` being alike by chance."""
        hits, rows = self.count(-reach, reach)
        others = np.maximum(rows - 1, 1)
        share = (hits / others).clip(1e-9, 1 - 1e-9)
        divergence = share * np.log(share / chance) + (1 - share) * np.log((1 - share) / (1 - chance))
        return np.asarray(np.where(share > np.maximum(chance, min_share), others * divergence, 0))
