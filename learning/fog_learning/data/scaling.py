"""Derive how a model's inputs and regression targets are normalised. This module does no I/O.

Before a job trains, each node reports an `ExampleSummary` of its data, and these are combined into the `Inputs` that
all nodes use. A value is scaled as (value - shift) / divide. The two numbers are constants of a well-known data set,
are given in the job's `data.scale`, or are computed from the moments that the nodes report: the count, the mean and the
sum of squared deviations (`m2`).
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce
from math import sqrt

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.data.conventions import common_conventions
from fog_common.wire.data.inputs import ExampleSummary, InputColumn, Inputs, Moments, Scale
from fog_learning.data.tables.columns import UNSCALED_KINDS, column_kinds
from fog_learning.job.sections import Data, FixedScale

IDENTITY_SCALE = Scale((0.0,), (1.0,))


def derive_model_inputs(data: Data, examples: Iterable[ExampleSummary], must_share: bool = False) -> Inputs:
    """Derive a job's model inputs from the summaries of its nodes, of which there must be at least one.

    Summaries have `columns` if the data is a table with non-numeric or missing values. The result then describes the
    rows before their encoding, and `fog_learning.data.tables.columns.with_encoded_columns` completes it.
    `must_share` says that the job's model accepts no other scale than `shared`, so that no error suggests one.

    Raises:
        ConfigError: The scale needs moments, but no node has enough rows to be allowed to share them.
    """
    summaries = list(examples)
    first = summaries[0]
    reported_moments = [summary.moments for summary in summaries if summary.moments is not None]
    total = reduce(merge_moments, reported_moments) if reported_moments else None
    match data.scale:
        case FixedScale(shift, divide):
            scale = Scale(tuple(shift), tuple(divide))
        case "none":
            scale = IDENTITY_SCALE
        case "per_node":
            scale = Scale((), ())  # left empty, because each node uses its `local_scale`
        case _ if first.shift:  # a well-known data set, whose constants the nodes report
            scale = Scale(first.shift, first.divide)
        case _:
            if total is None:
                other_scales = "" if must_share else ", or set scale: none, or scale: {shift: [..], divide: [..]}"
                raise ConfigError(
                    "data.scale: shared needs the mean and standard deviation of some node's data, but no node "
                    f"has the {data.min_rows} training examples (data.min_rows) that it needs to share them; "
                    f"lower data.min_rows{other_scales}"
                )
            scale = scale_from_moments(total)
    targets = target_scale(total) if total is not None else Scale((), ())
    # Take the longest list, since a node may lack the highest numbered classes.
    classes = max((summary.classes for summary in summaries), key=len)
    inputs = Inputs(first.shape, scale.shift, scale.divide, targets.shift, targets.divide, first.features, classes)
    sound = min((summary.sound for summary in summaries), key=lambda sound: (sound.min_length or 0) if sound else 0)
    # These say how a time series, an image file, a text or a WAV file is turned into examples.
    inputs = replace(inputs, windows=first.windows, image=first.image, text=first.text, sound=sound)
    conventions = common_conventions(summary.conventions for summary in summaries if summary.conventions)
    needs_names = any(summary.file_order for summary in summaries)
    inputs = replace(
        inputs, conventions=conventions or UNSET, needs_names=needs_names or UNSET, label_shape=first.label_shape
    )
    return _with_columns(inputs, data, summaries) if any(summary.columns for summary in summaries) else inputs


def _with_columns(inputs: Inputs, data: Data, summaries: list[ExampleSummary]) -> Inputs:
    """Add the table's columns, each with the value that fills in for a missing one.

    Missing values give each column its own count, so the moments are merged column by column. Categorical and time
    columns (`UNSCALED_KINDS`) need no moments.
    """
    width = len(inputs.features)
    if any(_has_other_width(summary, width) for summary in summaries):
        raise ConfigError(
            "the nodes describe their columns in different ways; give all of them the same version of foglearn"
        )
    columns = []
    shift: list[float] = []
    divide: list[float] = []
    for index, (name, kind) in enumerate(zip(inputs.features, column_kinds(summaries[0]), strict=True)):
        reported_columns = ((summary.columns[index].rows, summary.moments) for summary in summaries if summary.columns)
        parts = [
            (rows, node_moments.mean[index : index + 1], node_moments.m2[index : index + 1])
            for rows, node_moments in reported_columns
            if rows and node_moments is not None and node_moments.mean
        ]
        # `data.local` means that each node has its own files, instead of a part of a data set that all of them have.
        if not parts and kind not in UNSCALED_KINDS and (data.missing == "mean" or data.scale == "shared"):
            raise ConfigError(
                f"column {name[:80]} has no mean, because no node has the {data.min_rows if data.local else 1} values "
                "of it that it needs to share one; lower data.min_rows, or leave the column out with data.ignore"
            )
        count, mean, m2 = reduce(_merge_partial_moments, parts) if parts else (1, (0.0,), (0.0,))
        fill = None
        if data.missing == "mean":
            fill = mean[0]
        elif isinstance(data.missing, float | int):
            fill = float(data.missing)
        columns.append(InputColumn(name, kind, fill=None if kind in UNSCALED_KINDS else fill))
        shift += mean
        divide += _standardising_scale(mean, m2, count).divide
    inputs = replace(inputs, columns=tuple(columns))
    return replace(inputs, shift=tuple(shift), divide=tuple(divide)) if data.scale == "shared" else inputs


def _has_other_width(summary: ExampleSummary, width: int) -> bool:
    """Whether a node's columns, shape or moments disagree with a table of `width` columns."""
    if len(summary.columns or ()) != width or tuple(summary.shape) != (width,):
        return True
    return summary.moments is not None and len(summary.moments.mean) not in (0, width)


def local_scale(examples: ExampleSummary) -> Scale:
    """Return the scale that a node computes from its own rows, for `data.scale: per_node`."""
    assert examples.moments is not None, "rows are measured for this scale"
    return scale_from_moments(examples.moments)


def scale_from_moments(moments: Moments) -> Scale:
    """Return the scale that gives mean 0 and standard deviation 1. A constant input is only shifted.

    An input is a table's column or, for example, an image's channel. In a channel, each row adds several values to
    `value_count`.
    """
    return _standardising_scale(moments.mean, moments.m2, moments.value_count)


def target_scale(moments: Moments) -> Scale:
    """Return the scale that standardises regression targets. It is empty for classification."""
    return _standardising_scale(moments.target_mean, moments.target_m2, moments.rows)


def _standardising_scale(means: tuple[float, ...], m2_values: tuple[float, ...], count: int) -> Scale:
    return Scale(means, tuple(sqrt(m2 / count) or 1.0 for m2 in m2_values))


def merge_moments(one: Moments, other: Moments) -> Moments:
    """Merge the moments of two sets of rows (Chan, Golub and LeVeque 1983).

    Raises:
        ConfigError: They have different numbers of columns or targets.
    """
    if (len(one.mean), len(one.target_mean)) != (len(other.mean), len(other.target_mean)):
        counts = " and ".join(
            f"{len(moments.mean)} columns with {len(moments.target_mean)} targets" for moments in (one, other)
        )
        raise ConfigError(
            f"the nodes' rows cannot have one scale: some have {counts}; give every node the same columns"
        )
    count, mean, m2 = _merge_partial_moments(
        (one.value_count, one.mean, one.m2), (other.value_count, other.mean, other.m2)
    )
    rows, target_mean, target_m2 = _merge_partial_moments(
        (one.rows, one.target_mean, one.target_m2), (other.rows, other.target_mean, other.target_m2)
    )
    return Moments(rows, count, mean, m2, target_mean, target_m2)


_PartialMoments = tuple[int, tuple[float, ...], tuple[float, ...]]
"""The number of values behind each mean, the means, and the sums of squared deviations."""


def _merge_partial_moments(one: _PartialMoments, other: _PartialMoments) -> _PartialMoments:
    count, means, m2_values = one
    other_count, other_means, other_m2_values = other
    other_weight = other_count / (count + other_count)
    deltas = [other_mean - mean for mean, other_mean in zip(means, other_means, strict=True)]
    merged_means = tuple(mean + delta * other_weight for mean, delta in zip(means, deltas, strict=True))
    merged_m2 = tuple(
        m2 + other_m2 + delta * delta * count * other_weight
        for m2, other_m2, delta in zip(m2_values, other_m2_values, deltas, strict=True)
    )
    return count + other_count, merged_means, merged_m2
