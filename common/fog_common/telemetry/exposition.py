"""Samples as Prometheus reads them: written by prometheus_client, and the text kept for a moment.

Imported only by who serves a page: an idle daemon has no use for the library. Names, kinds and labels are those of fog_common.telemetry.metrics.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain
from math import isfinite
from typing import Final

import prometheus_client.samples as written
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4, generate_latest
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.registry import Collector

from fog_common.telemetry.metrics import METRICS, Metric, Sample, Samples, parts, series_names
from fog_common.wire.text import printable

CONTENT_TYPE: Final = CONTENT_TYPE_PLAIN_0_0_4
KEEP_S: Final = 1.0
"""Readers within this time get the same text."""
MANY_SERIES: Final = 500
"""Of one metric. The library takes over a second for the series of 5 000 nodes, so of more than these it writes one line, which is repeated."""
_PLAIN: Final = re.compile(r"[\w.-]*", re.ASCII)
_KNOWN: Final = frozenset(series_names())


class Exposition:
    """look: asked for the samples, at most once in KEEP_S, on the thread of the reader; what it raises, text() raises."""

    def __init__(self, look: Callable[[], Samples], clock: Callable[[], float] = time.monotonic) -> None:
        self._look, self._clock = look, clock
        self._lock = threading.Lock()
        self._text = b""
        self._until: float | None = None

    def text(self) -> bytes:
        """Text format 0.0.4. KeyError for a name that is not in the table; ValueError for a wrong number of labels."""
        with self._lock:  # a second reader takes what the first one made
            if self._until is None or self._clock() >= self._until:
                self._text = render(self._look())
                self._until = self._clock() + KEEP_S
            return self._text


def render(samples: Mapping[str, Sequence[Sample]]) -> bytes:
    """The text of these samples; errors as of Exposition.text."""
    if unknown := samples.keys() - _KNOWN:
        raise KeyError(f"not in METRICS: {', '.join(sorted(unknown))}")
    return b"".join(_repeated(metric, samples.get(metric.name, ())) or generate_latest(SampleCollector(metric, samples)) for metric in METRICS)


class SampleCollector(Collector):
    """The family of one metric, if it has samples. No `_created` series: they would double the counters."""

    def __init__(self, metric: Metric, samples: Mapping[str, Sequence[Sample]]) -> None:
        self._metric, self._samples = metric, samples

    def collect(self) -> Iterator[Family]:
        metric = self._metric
        family = Family(metric.name.removesuffix("_total") if metric.kind == "counter" else metric.name, metric.help, metric.kind)
        for name, labels in parts(metric):
            family.samples.extend(_lines(name, labels, self._samples.get(name, ())))
        if family.samples:
            yield family


def _lines(name: str, labels: tuple[str, ...], series: Sequence[Sample]) -> Iterator[written.Sample]:
    size, told = len(labels), set[tuple[str, ...]]()
    for values, value in series:
        if len(values) != size:
            raise ValueError(f"{name} has labels {labels}, got {values}")
        shown = tuple(map(printable, values))
        if shown not in told:  # two names that differ in what is hidden would spoil the whole page
            told.add(shown)
            yield written.Sample(name, dict(zip(labels, shown, strict=True)), value)


def _repeated(metric: Metric, series: Sequence[Sample]) -> bytes:
    """The text of many series, after the pattern of a line of the library; b'' if they are few, or need any escaping."""
    numbers = dict(series)
    if len(numbers) <= MANY_SERIES or set(map(len, numbers)) != {len(metric.labels)}:
        return b""
    if not (all(map(isfinite, numbers.values())) and _PLAIN.fullmatch("".join(chain.from_iterable(numbers)))):
        return b""
    marks = tuple(f"<{index}>" for index in range(len(metric.labels)))
    *head, line = generate_latest(SampleCollector(metric, {metric.name: [(marks, 0.0)]})).decode().splitlines(keepends=True)
    pattern = line.rpartition(" ")[0].replace("{", "{{").replace("}", "}}").replace("<", "{").replace(">", "}")
    return "".join([*head, *(f"{pattern.format(*values)} {float(value)!r}\n" for values, value in numbers.items())]).encode()
