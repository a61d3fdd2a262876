"""Turns the outputs of the model `baseline` into the fields of an answer, and applies the deadband. Needs no numpy."""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from math import isfinite
from typing import Any, Final

from fog_common.grouping import drop_oldest
from fog_common.wire.data.anomalies import ANOMALY_OUTPUT, SCORE_OUTPUT
from fog_common.wire.data.baselines import (
    CAUSE_COLUMNS_OUTPUT,
    CAUSE_VALUES_OUTPUT,
    IS_LONG_OUTPUT,
    MACHINE_OUTPUT,
    Baselines,
)
from fog_common.wire.serving.deployment import Signature, TensorSpec

MAX_CAUSES: Final = 3
MIN_CAUSE_SHARE: Final = 0.15
CLEAR_RATIO: Final = 0.5
MAX_ALARMED_SERIES: Final = 1024


def baseline_outputs(quantities: int) -> tuple[TensorSpec, ...]:
    causes = min(MAX_CAUSES, quantities)
    return (
        TensorSpec(SCORE_OUTPUT, "FP64", (-1,)),
        TensorSpec(ANOMALY_OUTPUT, "BOOL", (-1,)),
        TensorSpec(MACHINE_OUTPUT, "INT64", (-1,)),
        TensorSpec(CAUSE_COLUMNS_OUTPUT, "INT64", (-1, causes)),
        TensorSpec(CAUSE_VALUES_OUTPUT, "FP64", (-1, causes, 6)),
        TensorSpec(IS_LONG_OUTPUT, "BOOL", (-1,)),
    )


def baseline_answers(signature: Signature, outputs: Mapping[str, bytes]) -> Iterator[dict[str, Any]]:
    """Take the data of each output. A pushed file may give any numbers, so none is trusted as an index."""
    assert signature.baselines
    count = min(MAX_CAUSES, len(signature.features))
    formats = ("<d", "?", "<q", f"<{count}q", f"<{6 * count}d", "?")
    rows = map(struct.iter_unpack, formats, (outputs[spec.name] for spec in signature.outputs))
    for (score,), (anomaly,), (number,), columns, values, (is_long,) in zip(*rows, strict=False):
        yield {
            "score": score if isfinite(score) else None,
            "anomaly": anomaly,
            "ratio": score if isfinite(score) else None,
            "causes": list(_causes(signature.features, columns, values, is_long)),
            **baseline_fields(signature.baselines, number),
        }


def baseline_fields(baselines: Baselines, number: int) -> dict[str, Any]:
    """Say which baseline has judged the machine with this number."""
    is_learned = 0 < number <= len(baselines.machines)
    return {
        "baseline": "own" if is_learned and baselines.machine(number).has_own else "fleet",
        "learned": is_learned if baselines.machines else None,
    }


def _causes(
    names: Sequence[str], columns: Sequence[int], values: Sequence[float], is_long: bool
) -> Iterator[dict[str, Any]]:
    for rank, column in enumerate(columns):
        level_share, spread_share, level, spread, usual_level, usual_spread = values[6 * rank : 6 * rank + 6]
        share = level_share + spread_share
        if rank and share < MIN_CAUSE_SHARE:
            return
        # A step in the level spreads the readings too, and the level says more.
        is_level = 4 * level_share >= share or not isfinite(spread)
        value, usual = (level, usual_level) if is_level else (spread * spread, usual_spread * usual_spread)
        if 0 <= column < len(names) and isfinite(share + value + usual):
            yield {
                "quantity": names[column],
                "measure": "level" if is_level else "spread",
                "window": "long" if is_long else "short",
                "value": float(f"{value:.7g}"),
                "usual": float(f"{usual:.7g}"),
                "share": round(share, 2),
            }


def cause_text(cause: Mapping[str, Any]) -> str:
    """Put a cause into words, such as `flow 32, normally 54`, with as many digits as tell the two apart."""
    numbers = (cause["value"], cause["usual"])
    digits = next(
        (count for count in range(3, 7) if abs(numbers[0] - numbers[1]) > abs(numbers[1]) * 10 ** (1.5 - count)), 7
    )
    value, usual = (f"{float(f'{number:.{digits}g}'):.10g}" for number in numbers)
    verb = "varies by " if cause["measure"] == "spread" else "averages " if cause["window"] == "long" else ""
    return f"{cause['quantity']} {verb}{value}{' over its cycles' * (cause['window'] == 'long')}, normally {usual}"


class Deadband:
    """Lets an anomaly go on until the score is well below the threshold, so that it does not flicker."""

    def __init__(self) -> None:
        self._in_alarm: dict[str, None] = {}

    @property
    def in_alarm(self) -> tuple[str, ...]:
        return tuple(self._in_alarm)

    def forget(self, series: str) -> None:
        self._in_alarm.pop(series, None)

    def apply(self, series: str, answer: dict[str, Any], has_begun_elsewhere: bool = False) -> None:
        """Take the next answer of a series, and change its field `anomaly`."""
        if has_begun_elsewhere or series in self._in_alarm:
            self.forget(series)
            answer["anomaly"] = answer["ratio"] is None or answer["ratio"] >= CLEAR_RATIO
        if answer["anomaly"]:
            self._in_alarm[series] = None
            drop_oldest(self._in_alarm, keep=MAX_ALARMED_SERIES)
