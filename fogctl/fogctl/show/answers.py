"""A model's answers as a table."""

from __future__ import annotations

from typing import Any

from fog_common.wire.text import printable
from fogctl.show.output import number, whole_table


def answer_lines(found: dict[str, Any]) -> list[Any]:
    """found: as `fogctl.request_rows.row_answers` gives it."""
    rated = [f"{name} {number(found[name])} on {found['labelled']} samples" for name in ("accuracy", "rmse") if found.get(name) is not None]
    if "anomalies" in found:
        rated.append(f"{found['anomalies']} of {found['rows']} samples are anomalies")
    if order := found["column_order"]:
        rated.append(printable(f"the values have no names, and were taken in the order {', '.join(order)}"))
    beside = ("probability",) if "accuracy" in found else ("score",) if "anomalies" in found else ()
    return [*whole_table(("row", "answer", *beside), [*map(_cells, found["answers"])]), *rated]


def _cells(answer: dict[str, Any]) -> tuple[str, ...]:
    said = answer["answer"]
    if "score" in answer:
        return answer["row"], said, number(answer["score"])
    if "scores" in answer:
        return answer["row"], printable(said), number(answer["scores"][said]) if said in answer["scores"] else ""
    values = said if isinstance(said, list) else [said]
    return answer["row"], ", ".join(printable(value) if isinstance(value, str) else f"{value:.6g}" for value in values)
