"""Samples in Prometheus' text format 0.0.4, and the text kept for a moment.

Names, kinds and labels are those of fog_common.telemetry.metrics. prometheus_client checks and escapes every name and label anew for each
line, which takes over a second for a large fleet; here each is looked at once. Tests read the text with that library and with promtool.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from itertools import chain
from math import isfinite
from operator import itemgetter
from typing import Final

from fog_common.telemetry.metrics import METRICS, Sample, Samples, parts, series_names
from fog_common.wire.text import printable

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
KEEP_S: Final = 1.0
"""Readers within this time get the same text."""
_KNOWN: Final = frozenset(series_names())


class Exposition:
    """look: asked for the samples, at most once in keep_s seconds, on the thread of the reader; what it raises, text() raises."""

    def __init__(self, look: Callable[[], Samples], keep_s: float = KEEP_S, clock: Callable[[], float] = time.monotonic) -> None:
        self._look, self._keep_s, self._clock = look, keep_s, clock
        self._lock = threading.Lock()
        self._text = b""
        self._until: float | None = None

    def text(self) -> bytes:
        """Text format 0.0.4. KeyError for a name that is not in the table; ValueError for a wrong number of labels."""
        with self._lock:  # a second reader takes what the first one made
            if self._until is None or self._clock() >= self._until:
                self._text = render(self._look())
                self._until = self._clock() + self._keep_s
            return self._text


def render(samples: Mapping[str, list[Sample]]) -> bytes:
    """The text of these samples; errors as of Exposition.text. No `_created` series: they would double the counters."""
    if unknown := samples.keys() - _KNOWN:
        raise KeyError(f"not in METRICS: {', '.join(sorted(unknown))}")
    escaped, page = cache(_escaped), []
    for metric in METRICS:
        if text := "".join(_lines(name, labels, samples.get(name, ()), escaped) for name, labels in parts(metric)):
            page.append(f"# HELP {metric.name} {metric.help}\n# TYPE {metric.name} {metric.kind}\n{text}")
    return "".join(page).encode()


def _lines(name: str, labels: tuple[str, ...], series: Sequence[Sample], escaped: Callable[[str], str]) -> str:
    """All lines of one name, made column by column."""
    if not series:
        return ""
    numbers = dict(series)
    if set(map(len, numbers)) != {len(labels)}:
        raise ValueError(f"{name} has labels {labels}, got {next(values for values in numbers if len(values) != len(labels))}")
    words = list(set(chain.from_iterable(numbers)))
    if list(map(escaped, words)) != words:  # two names that differ in what is hidden become one: twice the same would spoil the whole page
        numbers = {tuple(map(escaped, values)): value for values, value in series}
    pairs = ",".join(f'{label}="%s"' for label in sorted(labels))
    line = f"{name}{{{pairs}}} %r\n" if labels else f"{name} %r\n"
    columns = [map(itemgetter(labels.index(label)), numbers) for label in sorted(labels)]
    text = "".join(map(line.__mod__, zip(*columns, map(float, numbers.values()), strict=True)))
    if all(map(isfinite, numbers.values())):
        return text
    return text.replace(" nan\n", " NaN\n").replace(" inf\n", " +Inf\n").replace(" -inf\n", " -Inf\n")


def _escaped(value: str) -> str:
    return printable(value).replace("\\", r"\\").replace('"', r"\"")
