"""Words the hint for a job that takes measurements for classes, because they are whole numbers."""

from __future__ import annotations

from typing import Final

MSE_HINT: Final = "if the labels are measurements and not classes, add `loss: mse`"
MANY_CLASSES: Final = 20


def measurement_hint(class_count: int) -> str:
    """Return a clause for the end of a message if so many classes may be measurements, and otherwise nothing."""
    return f"; {MSE_HINT}" if class_count > MANY_CLASSES else ""
