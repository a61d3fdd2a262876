"""Formats the predictions of `fogctl predict` and `fogctl infer` as tables for the terminal.

Each input row has an answer, which is the predicted class or value. If the answers would not show everything, as for a
model with several output tensors, the outputs are listed by name.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from fog_common.wire.data.anomalies import STANDARD_OUTPUTS
from fog_common.wire.data.baselines import MACHINE_OUTPUT
from fog_common.wire.text import printable
from fogctl.show.boxes import box_csv, box_lines
from fogctl.show.output import Output, align_columns, format_full_table, format_number, format_score
from fogctl.show.tensors import is_shortened, shape_of, value_lines

MAX_ANSWER_VALUES: Final = 100
"""An answer with more values than this is summarised in the table of outputs."""


def print_answers(out: Output, predictions: dict[str, Any], as_csv: bool, footer: Sequence[str] = ()) -> None:
    """Print the notes, and the predictions as a table, CSV or JSON. Only the table gets the `footer`."""
    for note in predictions["notes"]:
        out.note(note)
    if as_csv:
        out.result(predictions, box_csv(predictions["answers"]), wrap=False)
    else:
        out.result(predictions, [] if out.json else [*answer_lines(predictions), *footer])


def answer_lines(predictions: dict[str, Any]) -> list[Any]:
    """Format predictions in the form that `fogctl.prediction.request_rows.row_answers` returns.

    A classifier's predictions have the key `accuracy`, and an anomaly detector's have `anomalies`. `labelled` counts
    the rows whose true answer is known. `column_order` is the order that was assumed for input values without names.
    An object detector's predictions have `counts`.
    """
    if "counts" in predictions:
        return box_lines(predictions)
    footer_lines = [
        f"{name} {format_number(predictions[name])} on {predictions['labelled']} {unit}"
        for name, unit in (("accuracy", "samples"), ("rmse", "samples"), ("label_accuracy", "labels"))
        if predictions.get(name) is not None
    ]
    if "anomalies" in predictions:
        footer_lines.append(f"{predictions['anomalies']} of {predictions['rows']} samples are anomalies")
    if order := predictions["column_order"]:
        footer_lines.append(printable(f"the values have no names, and were taken in the order {', '.join(order)}"))
    if "alarms" in predictions or any("causes" in answer for answer in predictions["answers"][:1]):
        from fogctl.show.alarms import alarm_lines, explained_answer_lines

        return [*explained_answer_lines(predictions["answers"]), *footer_lines, *alarm_lines(predictions)]
    score_columns: tuple[str, ...] = ()
    if "accuracy" in predictions:
        score_columns = ("probability",)
    elif "anomalies" in predictions:
        has_boxes = any("box" in answer for answer in predictions["answers"])
        score_columns = ("score", "where") if has_boxes else ("score",)
    if not _needs_output_table(predictions):
        return [*_answer_table(predictions, score_columns), *footer_lines]
    class_table = _answer_table(predictions, score_columns) if score_columns else []
    if class_table and class_table[-1]:
        class_table.append("")
    return [*class_table, *_output_lines(predictions), *footer_lines]


def box_text(box: Sequence[float]) -> str:
    left, top, right, bottom = (f"{100 * edge:.0f}" for edge in box)
    return f"{left}-{right} % from the left, {top}-{bottom} % from the top"


def _answer_table(predictions: dict[str, Any], score_columns: tuple[str, ...]) -> list[str]:
    if any("truth" in answer for answer in predictions["answers"]):
        from fogctl.show.mistakes import mistake_lines

        return [*mistake_lines(predictions["answers"]), ""]
    return format_full_table(("row", "answer", *score_columns), [*map(_answer_cells, predictions["answers"])])


def _needs_output_table(predictions: dict[str, Any]) -> bool:
    """Whether the answers alone would hide an output, or be unreadable."""
    if "outputs" not in predictions:
        return False
    if "anomalies" in predictions or "label_accuracy" in predictions:
        return bool(predictions["outputs"].keys() - STANDARD_OUTPUTS - {MACHINE_OUTPUT})
    sizes = {len(answer["answer"]) for answer in predictions["answers"] if isinstance(answer["answer"], list)}
    return len(predictions["outputs"]) > 1 or len(sizes) > 1 or any(not 0 < size <= MAX_ANSWER_VALUES for size in sizes)


def _output_lines(predictions: dict[str, Any]) -> list[str]:
    """Return a table of each row's outputs by name, followed by the outputs that belong to no single row."""
    row_names = [answer["row"] for answer in predictions["answers"]]
    outputs = predictions["outputs"]
    per_row_outputs = [
        name for name, values in outputs.items() if isinstance(values, list) and len(values) == len(row_names)
    ]
    entries = [
        (row_name, name, outputs[name][index]) for index, row_name in enumerate(row_names) for name in per_row_outputs
    ]
    entries += [("all", name, values) for name, values in outputs.items() if name not in per_row_outputs]
    table = [("row", "output", "shape", "values")]
    any_shortened = False
    for row_name, name, values in entries:
        lines = value_lines(values)
        table += [
            (printable(row_name), printable(name), str(shape_of(values) or ""), lines[0]),
            *(("", "", "", line) for line in lines[1:]),
        ]
        any_shortened |= is_shortened(lines)
    return [*align_columns(table), *(["--json gives all values"] if any_shortened else [])]


def _answer_cells(answer: dict[str, Any]) -> tuple[str, ...]:
    """Return the cells for an anomaly detector's answer (`score`), a classifier's (`scores`) or a regression's."""
    predicted = answer["answer"]
    if "box" in answer:
        return (
            answer["row"],
            predicted,
            format_score(answer["score"]),
            box_text(answer["box"]) if answer["anomaly"] else "",
        )
    if "score" in answer:
        return answer["row"], predicted, format_score(answer["score"])
    if "scores" in answer:
        return (
            answer["row"],
            printable(predicted),
            format_number(answer["scores"][predicted]) if predicted in answer["scores"] else "",
        )
    values = predicted if isinstance(predicted, list) else [predicted]
    return answer["row"], ", ".join(printable(value) if isinstance(value, str) else f"{value:.6g}" for value in values)
