"""A model's answers as a table."""

from __future__ import annotations

from typing import Any, Final

from fog_common.wire.text import printable
from fogctl.show.output import aligned, number, whole_table
from fogctl.show.tensors import is_shortened, shape_of, value_lines

MAX_ANSWER_VALUES: Final = 100
"""A longer answer is shown as an output is."""


def answer_lines(found: dict[str, Any]) -> list[Any]:
    """found: as `fogctl.prediction.request_rows.row_answers` gives it."""
    rated = [f"{name} {number(found[name])} on {found['labelled']} samples" for name in ("accuracy", "rmse") if found.get(name) is not None]
    if "anomalies" in found:
        rated.append(f"{found['anomalies']} of {found['rows']} samples are anomalies")
    if order := found["column_order"]:
        rated.append(printable(f"the values have no names, and were taken in the order {', '.join(order)}"))
    beside = ("probability",) if "accuracy" in found else ("score",) if "anomalies" in found else ()
    if not _needs_names(found):
        return [*whole_table(("row", "answer", *beside), [*map(_cells, found["answers"])]), *rated]
    classes = [*whole_table(("row", "answer", *beside), [*map(_cells, found["answers"])]), ""] if beside else []
    return [*classes, *_output_lines(found), *rated]


def _needs_names(found: dict[str, Any]) -> bool:
    """Whether the answers alone would hide an output, or be unreadable."""
    if "outputs" not in found or "anomalies" in found:
        return False
    sizes = {len(each["answer"]) for each in found["answers"] if isinstance(each["answer"], list)}
    return len(found["outputs"]) > 1 or len(sizes) > 1 or any(not 0 < size <= MAX_ANSWER_VALUES for size in sizes)


def _output_lines(found: dict[str, Any]) -> list[str]:
    """Each row's outputs by name, and then those that are not by row."""
    rows, outputs = [each["row"] for each in found["answers"]], found["outputs"]
    by_row = [name for name, values in outputs.items() if isinstance(values, list) and len(values) == len(rows)]
    entries = [(row, name, outputs[name][at]) for at, row in enumerate(rows) for name in by_row]
    entries += [("all", name, values) for name, values in outputs.items() if name not in by_row]
    table, shortened = [("row", "output", "shape", "values")], False
    for row, name, values in entries:
        lines = value_lines(values)
        table += [(printable(row), printable(name), str(shape_of(values) or ""), lines[0]), *(("", "", "", line) for line in lines[1:])]
        shortened |= is_shortened(lines)
    return [*aligned(table), *(["--json gives all values"] if shortened else [])]


def _cells(answer: dict[str, Any]) -> tuple[str, ...]:
    said = answer["answer"]
    if "score" in answer:
        return answer["row"], said, number(answer["score"])
    if "scores" in answer:
        return answer["row"], printable(said), number(answer["scores"][said]) if said in answer["scores"] else ""
    values = said if isinstance(said, list) else [said]
    return answer["row"], ", ".join(printable(value) if isinstance(value, str) else f"{value:.6g}" for value in values)
