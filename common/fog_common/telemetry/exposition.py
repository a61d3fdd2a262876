"""Samples in Prometheus' text format 0.0.4, and the text kept for a moment.

Names, kinds and labels are those of fog_common.telemetry.metrics. prometheus_client checks and escapes every name and label anew for each
line, which takes over a second for a large fleet; here each is looked at once. Tests read the text with that library and with promtool.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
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
    words = set(chain.from_iterable(values for series in samples.values() for values, _ in series))
    escaped = {word: text for word in words if (text := _escaped(word)) != word}
    page = []
    for metric in METRICS:
        if text := "".join(_lines(name, labels, samples.get(name, ()), escaped) for name, labels in parts(metric)):
            page.append(f"# HELP {metric.name} {metric.help}\n# TYPE {metric.name} {metric.kind}\n{text}")
    return "".join(page).encode()


def _lines(name: str, labels: tuple[str, ...], series: Sequence[Sample], escaped: Mapping[str, str]) -> str:
    """escaped: the label values that cannot stand as they are."""
    if wrong := [values for values, _ in series if len(values) != len(labels)]:
        raise ValueError(f"{name} has labels {labels}, got {wrong[0]}")
    if escaped:
        series = [(tuple(escaped.get(word, word) for word in values), value) for values, value in series]
    pairs = ",".join(f'{label}="{{{labels.index(label)}}}"' for label in sorted(labels))
    head = (name + "{{" + pairs + "}}" if labels else name).format
    unique = dict(series)  # two names that differ in what is hidden would spoil the whole page
    text = "".join([f"{head(*values)} {float(value)!r}\n" for values, value in unique.items()])
    return text.replace(" nan\n", " NaN\n").replace(" inf\n", " +Inf\n").replace(" -inf\n", " -Inf\n")


def _escaped(value: str) -> str:
    return printable(value).replace("\\", r"\\").replace('"', r"\"")
