"""The scale of a model's inputs, and of the targets of a regression: from constants, given numbers, or moments of the nodes' rows. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce
from math import sqrt
from typing import Final

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.data.inputs import ExampleSet, InputColumn, Inputs, Moments, Scale
from fog_learning.data.tables.columns import UNSCALED, kinds_of
from fog_learning.job.sections import Data, GivenScale

AS_STORED = Scale((0.0,), (1.0,))
FLOAT32_STEP: Final = 2.0**-23
"""Distance of a float32 from the next one, relative to it."""


def inputs_of(data: Data, examples: Iterable[ExampleSet]) -> Inputs:
    """Inputs of a job whose nodes have these examples, at least one. ConfigError if none of them may tell its moments, and one must.

    With `columns`, they are the inputs of raw rows, which `fog_learning.data.tables.columns.widened` completes.
    """
    sets = list(examples)
    first, told = sets[0], [each.moments for each in sets if each.moments is not None]
    total = reduce(merged, told) if told else None
    match data.scale:
        case GivenScale(shift, divide):
            scale = Scale(tuple(shift), tuple(divide))
        case "none":
            scale = AS_STORED
        case "per_node":
            scale = Scale((), ())
        case _ if first.shift:
            scale = Scale(first.shift, first.divide)
        case _:
            if total is None:
                raise ConfigError(
                    f"data.scale: shared needs the mean and standard deviation of some node's data, but no node has the {data.min_rows} training "
                    "examples (data.min_rows) that it needs to share them; lower data.min_rows, or set scale: none, or scale: "
                    "{shift: [..], divide: [..]}"
                )
            scale = scale_of(total)
    targets = target_scale(total) if total is not None else Scale((), ())
    classes = max((each.classes for each in sets), key=len)  # numbers are names, too, and a node may lack the highest ones
    inputs = Inputs(first.shape, scale.shift, scale.divide, targets.shift, targets.divide, first.features, classes)
    inputs = replace(inputs, windows=first.windows, image=first.image, text=first.text)
    return _with_columns(inputs, data, sets) if any(each.columns for each in sets) else inputs


def _with_columns(inputs: Inputs, data: Data, sets: list[ExampleSet]) -> Inputs:
    """Add the columns with what fills their gaps. Each column has its own count of values, so its scale is merged by itself."""
    width = len(inputs.features)
    if any((len(each.columns or ()), *each.shape) != (width, width) or (each.moments and len(each.moments.mean) not in (0, width)) for each in sets):
        raise ConfigError("the nodes describe their columns in different ways; give all of them the same version of foglearn")
    columns, shift, divide = [], list[float](), list[float]()
    for at, (name, kind) in enumerate(zip(inputs.features, kinds_of(sets[0]), strict=True)):
        told = ((each.columns[at].rows, each.moments) for each in sets if each.columns)
        parts = [(rows, own.mean[at : at + 1], own.m2[at : at + 1]) for rows, own in told if rows and own is not None and own.mean]
        if not parts and kind not in UNSCALED and (data.missing == "mean" or data.scale == "shared"):
            raise ConfigError(
                f"column {name[:80]} has no mean, because no node has the {data.min_rows if data.local else 1} values of it that it needs to share "
                "one; lower data.min_rows, or leave the column out with data.ignore"
            )
        count, mean, m2 = reduce(lambda one, other: (one[0] + other[0], *_merged(one, other)), parts) if parts else (1, (0.0,), (0.0,))
        fill = mean[0] if data.missing == "mean" else float(data.missing) if isinstance(data.missing, float | int) else None
        columns.append(InputColumn(name, kind, fill=None if kind in UNSCALED else fill))
        shift += mean
        divide += _standard(mean, m2, count).divide
    inputs = replace(inputs, columns=tuple(columns))
    return replace(inputs, shift=tuple(shift), divide=tuple(divide)) if data.scale == "shared" else inputs


def drowned(examples: ExampleSet, inputs: Inputs) -> tuple[str, ...]:
    """Columns that vary in these rows by less than float32 tells apart under the job's scale, because other nodes' values lie far away."""
    own = examples.moments
    if own is None or len(own.mean) != len(inputs.shift):
        return ()
    names = examples.features or tuple(map(str, range(len(own.mean))))
    columns = zip(names, own.mean, own.m2, inputs.shift, strict=True)
    return tuple(name for name, mean, m2, shift in columns if 0 < sqrt(m2 / own.values) < FLOAT32_STEP * abs(mean - shift))


def own_scale(examples: ExampleSet) -> Scale:
    """Scale of a node by its own rows (data.scale: per_node)."""
    assert examples.moments is not None, "rows are measured for this scale"
    return scale_of(examples.moments)


def scale_of(moments: Moments) -> Scale:
    """To mean 0 and deviation 1; a constant channel is only shifted."""
    return _standard(moments.mean, moments.m2, moments.values)


def target_scale(moments: Moments) -> Scale:
    """As scale_of, of the targets of a regression; empty for classes."""
    return _standard(moments.target_mean, moments.target_m2, moments.rows)


def _standard(means: tuple[float, ...], squares: tuple[float, ...], count: int) -> Scale:
    return Scale(means, tuple(sqrt(square / count) or 1.0 for square in squares))


def merged(one: Moments, other: Moments) -> Moments:
    """Moments of the rows of both (Chan, Golub and LeVeque 1983). ConfigError if one has more columns or targets."""
    if (len(one.mean), len(one.target_mean)) != (len(other.mean), len(other.target_mean)):
        counts = " and ".join(f"{len(each.mean)} columns with {len(each.target_mean)} targets" for each in (one, other))
        raise ConfigError(f"the nodes' rows cannot have one scale: some have {counts}; give every node the same columns")
    mean, m2 = _merged((one.values, one.mean, one.m2), (other.values, other.mean, other.m2))
    target_mean, target_m2 = _merged((one.rows, one.target_mean, one.target_m2), (other.rows, other.target_mean, other.target_m2))
    return Moments(one.rows + other.rows, one.values + other.values, mean, m2, target_mean, target_m2)


_Part = tuple[int, tuple[float, ...], tuple[float, ...]]
"""(values behind each mean, means, sums of squared deviations)."""


def _merged(one: _Part, other: _Part) -> tuple[tuple[float, ...], tuple[float, ...]]:
    (n, means, squares), (m, others, other_squares) = one, other
    share = m / (n + m)
    steps = [theirs - ours for ours, theirs in zip(means, others, strict=True)]
    return (
        tuple(ours + step * share for ours, step in zip(means, steps, strict=True)),
        tuple(a + b + step * step * n * share for a, b, step in zip(squares, other_squares, steps, strict=True)),
    )
