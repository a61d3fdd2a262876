"""Formats what each source contributes to a model that combines several, for the summary of a job.

A source is a named input with some of an example's features, such as one camera, and is held by one node. Its gain (the
field `adds`) is how much better the first primary metric is with the source than with its features set to 0.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from fog_common.wire.api.jobs import MetricInfo, SourceInfo
from fogctl.show.output import format_metric_value, metric_label

MAX_SOURCES_SHOWN: Final = 12
"""The most sources in a table. If there are more, those that add most and those that add least are shown."""


def gain_text(gain: float, metric: MetricInfo) -> str:
    """Return 'adds 0.3 points' for a metric that is a ratio, and 'improves rmse by 0.0123' for any other.

    A ratio has no unit, and its largest possible value (`most`) is 1.
    """
    if metric.most == 1 and not metric.unit:
        return f"adds {round(100 * gain, 1) + 0.0:.1f} points"  # adding 0.0 turns -0.0 into 0.0
    amount = format_metric_value(gain, metric.unit) if metric.unit else f"{gain:.4g}"
    return f"improves {metric_label(metric)} by {amount}"


def source_rows(
    sources: Sequence[SourceInfo], primary_metrics: Sequence[MetricInfo], details: bool = True
) -> list[tuple[str, str]]:
    """Return a row with the gain and the cost of each source, starting with the one that adds most.

    With `details`, a row also gives the source's share of the weights in the layer that combines all sources, its node,
    and the round in which it was measured.
    """
    ranked_sources = sorted(sources, key=lambda source: (source.adds is None, -(source.adds or 0.0)))
    rows = [
        (f"source {source.name}", _contribution_text(source, primary_metrics, details)) for source in ranked_sources
    ]
    hidden_count = len(rows) - MAX_SOURCES_SHOWN
    if hidden_count > 0:
        half = MAX_SOURCES_SHOWN // 2
        return [*rows[:half], (f"{hidden_count} more sources", "--json names them"), *rows[-half:]]
    return rows


def _contribution_text(source: SourceInfo, primary_metrics: Sequence[MetricInfo], details: bool) -> str:
    if source.adds is not None and primary_metrics:
        parts = [gain_text(source.adds, primary_metrics[0])]
    else:
        parts = ["contribution unknown"]
    if source.bytes_ratio is not None:
        # The bytes are counted per node. If the node also does other work for the job, which `serves` lists, they are
        # only an upper bound for the source.
        parts.append(f"costs {'at most ' if source.serves else ''}{100 * source.bytes_ratio:.0f} % of the bytes")
    if source.share is not None and details:
        parts.append(f"has {100 * source.share:.0f} % of the weights")
    if source.present is False:
        parts.append("not in the last round")
    if not details:
        return ", ".join(parts)
    location = f"{source.node}, which serves {', '.join(source.serves)}, too" if source.serves else source.node
    round_text = f"; round {source.round}" if source.round is not None else ""
    return f"{', '.join(parts)} ({location}{round_text})"


def source_gains_text(sources: Sequence[SourceInfo], primary_metrics: Sequence[MetricInfo]) -> str:
    """Return a text such as 'blurred adds 4.2 points, cropped adds 0.3 points', or '' without sources."""
    return ", ".join(
        f"{source.name} {gain_text(source.adds, primary_metrics[0])}"
        for source in sources
        if source.adds is not None and primary_metrics
    )
