"""Renders the /metrics page in Prometheus's text format with prometheus_client, and caches the text briefly.

The input maps each metric's name to its samples, and a sample is a pair of label values and a number.

Only a process that serves metrics imports this module, so any other process does not load the library. Names, kinds and
labels are defined in `fog_common.telemetry.metrics`.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain
from math import inf, isfinite
from typing import Final

from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4, generate_latest
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.registry import Collector
from prometheus_client.samples import Sample as PrometheusSample

from fog_common.telemetry.metrics import METRICS, Metric, Sample, Samples, series_names, series_specs
from fog_common.wire.text import printable

CONTENT_TYPE: Final = CONTENT_TYPE_PLAIN_0_0_4
CACHE_S: Final = 1.0
"""Scrapes within this time get the same text."""
FAST_PATH_THRESHOLD: Final = 500
"""A metric with more series than this is rendered from a template line.

The library alone takes over a second for the series of 5 000 nodes.
"""
_SAFE_LABEL_PATTERN: Final = re.compile(r"[\w.-]*", re.ASCII)
_KNOWN_SERIES: Final = frozenset(series_names())


class CachedExposition:
    """The text of the metrics page, rendered at most once in CACHE_S.

    `collect_samples` runs on the thread that calls `text`, and its exceptions propagate to that caller.
    """

    def __init__(self, collect_samples: Callable[[], Samples], clock: Callable[[], float] = time.monotonic) -> None:
        self._collect_samples = collect_samples
        self._clock = clock
        self._lock = threading.Lock()
        self._text = b""
        self._expires_at = -inf

    def text(self) -> bytes:
        """Return the page in text format 0.0.4. Errors are the same as for `render`."""
        with self._lock:  # a concurrent scrape reuses the text of the first
            if self._clock() >= self._expires_at:
                self._text = render(self._collect_samples())
                self._expires_at = self._clock() + CACHE_S
            return self._text


def render(samples: Mapping[str, Sequence[Sample]]) -> bytes:
    """Return the samples in Prometheus's text format.

    Raises:
        KeyError: A name is not in METRICS.
        ValueError: A sample has the wrong number of labels.
    """
    if unknown := samples.keys() - _KNOWN_SERIES:
        raise KeyError(f"not in METRICS: {', '.join(sorted(unknown))}")
    return b"".join(
        _render_many_series(metric, samples.get(metric.name, ())) or generate_latest(SampleCollector(metric, samples))
        for metric in METRICS
    )


class SampleCollector(Collector):
    """Yields the family (Prometheus's term for all series) of one metric, if it has samples.

    It omits the `_created` series that the library's own counters add, which would double the number of series.
    """

    def __init__(self, metric: Metric, samples: Mapping[str, Sequence[Sample]]) -> None:
        self._metric = metric
        self._samples = samples

    def collect(self) -> Iterator[Family]:
        metric = self._metric
        family_name = metric.name.removesuffix("_total") if metric.kind == "counter" else metric.name
        family = Family(family_name, metric.help, metric.kind)
        # A histogram has three series names (`_bucket`, `_sum` and `_count`), and any other metric has one.
        for name, labels in series_specs(metric):
            family.samples.extend(_prometheus_samples(name, labels, self._samples.get(name, ())))
        if family.samples:
            yield family


def _prometheus_samples(name: str, labels: tuple[str, ...], series: Sequence[Sample]) -> Iterator[PrometheusSample]:
    seen_labels: set[tuple[str, ...]] = set()
    for values, value in series:
        if len(values) != len(labels):
            raise ValueError(f"{name} has labels {labels}, got {values}")
        label_values = tuple(map(printable, values))
        if label_values not in seen_labels:  # labels that are equal after escaping would invalidate the page
            seen_labels.add(label_values)
            yield PrometheusSample(name, dict(zip(labels, label_values, strict=True)), value)


def _render_many_series(metric: Metric, series: Sequence[Sample]) -> bytes:
    """Render many series quickly, by using one line from the library as a template.

    Return b'' if there are few series or any needs escaping, so that the caller falls back to the library.
    """
    value_by_labels = dict(series)
    if len(value_by_labels) <= FAST_PATH_THRESHOLD or set(map(len, value_by_labels)) != {len(metric.labels)}:
        return b""
    if not all(map(isfinite, value_by_labels.values())):
        return b""
    if not _SAFE_LABEL_PATTERN.fullmatch("".join(chain.from_iterable(value_by_labels))):
        return b""
    placeholders = tuple(f"<{index}>" for index in range(len(metric.labels)))
    template = generate_latest(SampleCollector(metric, {metric.name: [(placeholders, 0.0)]})).decode()
    *header_lines, line = template.splitlines(keepends=True)
    # Turn the line `name{label="<0>"} 0.0` into the format string `name{{label="{0}"}}`.
    pattern = line.rpartition(" ")[0].replace("{", "{{").replace("}", "}}").replace("<", "{").replace(">", "}")
    sample_lines = (f"{pattern.format(*labels)} {float(value)!r}\n" for labels, value in value_by_labels.items())
    return "".join([*header_lines, *sample_lines]).encode()
