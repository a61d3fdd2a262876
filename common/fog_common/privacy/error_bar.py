"""Names and formats the error bar of an accuracy that was measured under differential privacy."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from typing import Final

ERROR_BAR: Final = "accuracy_error_bar"
"""The metric that accompanies a noisy `accuracy`. It is half the width of the 95 % interval of the noise."""
ERROR_BAR_EXPLANATION: Final = (
    "95 % interval of the privacy noise; it leaves out the sampling error of the held-out rows"
)


def error_bar_text(name: str, metrics: Mapping[str, float | None]) -> str:
    """Return the suffix for this metric's value, such as ' ± 0.0080', or '' if the value is exact."""
    error_bar = metrics.get(ERROR_BAR) if name == "accuracy" else None
    return "" if error_bar is None else f" ± {error_bar:.4f}"


def names_with_error_bar(names: Iterable[str], metrics: Container[str]) -> list[str]:
    """Return these names, and that of the error bar if the metrics have one."""
    return [*names, ERROR_BAR] if ERROR_BAR in metrics else [*names]
