"""Turns the outputs of the model `baseline` into the fields of an answer. Needs no numpy."""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from math import isfinite
from typing import Any, Final

from fog_common.wire.data.anomalies import ANOMALY_OUTPUT, SCORE_OUTPUT
from fog_common.wire.data.baselines import (
    CAUSE_COLUMNS_OUTPUT,
    CAUSE_VALUES_OUTPUT,
    IS_LONG_OUTPUT,
    MACHINE_OUTPUT,
    VIEWS_OUTPUT,
    Baselines,
)
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_common.wire.text import format_list

MAX_CAUSES: Final = 3
MIN_CAUSE_SHARE: Final = 0.15


def baseline_outputs(quantities: int) -> tuple[TensorSpec, ...]:
    causes = min(MAX_CAUSES, quantities)
    return (
        TensorSpec(SCORE_OUTPUT, "FP64", (-1,)),
        TensorSpec(ANOMALY_OUTPUT, "BOOL", (-1,)),
        TensorSpec(MACHINE_OUTPUT, "INT64", (-1,)),
        TensorSpec(CAUSE_COLUMNS_OUTPUT, "INT64", (-1, causes)),
        TensorSpec(CAUSE_VALUES_OUTPUT, "FP64", (-1, causes, 6)),
        TensorSpec(IS_LONG_OUTPUT, "BOOL", (-1,)),
        TensorSpec(VIEWS_OUTPUT, "FP64", (-1, 2, 2 + 2 * quantities)),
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
            "causes": causes_of(signature, columns, values, is_long),
            **baseline_fields(signature.baselines, number),
        }


def baseline_fields(baselines: Baselines, number: int) -> dict[str, Any]:
    """Say which baseline has judged the machine with this number."""
    is_learned = 0 < number <= len(baselines.machines)
    return {
        "baseline": "own" if is_learned and baselines.machine(number).has_own else "fleet",
        "learned": is_learned if baselines.machines else None,
    }


def causes_of(
    signature: Signature, columns: Sequence[int], values: Sequence[float], is_long: bool
) -> list[dict[str, Any]]:
    names, causes = signature.features, []
    given = {"conditions": conditions} if (conditions := signature.conditions) else {}
    for rank, column in enumerate(columns):
        level_share, spread_share, level, spread, usual_level, usual_spread = values[6 * rank : 6 * rank + 6]
        share = level_share + spread_share
        if rank and share < MIN_CAUSE_SHARE:
            break
        # A step in the level spreads the readings too, and the level says more.
        is_level = 4 * level_share >= share or not isfinite(spread)
        value, usual = (level, usual_level) if is_level else (spread * spread, usual_spread * usual_spread)
        if 0 <= column < len(names) and isfinite(share + value + usual):
            cause = {
                "quantity": names[column],
                "measure": "level" if is_level else "spread",
                "window": "long" if is_long else "short",
                "value": float(f"{value:.7g}"),
                "usual": float(f"{usual:.7g}"),
                "share": round(share, 2),
            }
            causes.append(cause | given)
    return causes


def cause_text(cause: Mapping[str, Any], names_conditions: bool = True) -> str:
    """Put a cause into words, such as `flow 32, normally 54`, with as many digits as tell the two apart."""
    numbers = (cause["value"], cause["usual"])
    digits = next(
        (count for count in range(3, 7) if abs(numbers[0] - numbers[1]) > abs(numbers[1]) * 10 ** (1.5 - count)), 7
    )
    value, usual = (f"{float(f'{number:.{digits}g}'):.10g}" for number in numbers)
    verb = "varies by " if cause["measure"] == "spread" else "averages " if cause["window"] == "long" else ""
    *others, last = cause.get("conditions", [""]) if names_conditions else [""]
    given = f" at this {format_list(others, 3)}{' and ' * bool(others)}{last}" if last else ""
    has_zero = numbers[1] > 0 and "temp" not in cause["quantity"].lower()  # a share of degrees Celsius says nothing
    if given and not verb and has_zero and 0.01 <= abs(share := numbers[0] / numbers[1] - 1) <= 1:
        way = "more" if share > 0 else "less"
        return f"{100 * abs(share):.0f} % {way} {cause['quantity']} than{given} ({value}, normally {usual})"
    return (
        f"{cause['quantity']} {verb}{value}{' over its cycles' * (cause['window'] == 'long')}, normally {usual}{given}"
    )
