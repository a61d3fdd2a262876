"""Prints the answers of `fogctl predict` and `fogctl infer` as tables for the terminal, or as JSON.

If the answers would not show everything, as for a model with several output tensors, the outputs are listed by name.

It also formats the alarms of a log.
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from itertools import chain
from math import prod
from shutil import copyfileobj
from typing import TYPE_CHECKING, Any, Final

from fog_common.cli import json_envelope
from fog_common.errors import ConfigError
from fog_common.wire.data.anomalies import STANDARD_OUTPUTS
from fog_common.wire.data.baselines import MACHINE_OUTPUT
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.text import duration_words, format_count, format_list, printable
from fog_learning.serving.inference.flat_answers import is_anomaly_detector
from fogctl.show.answer_csv import (
    BOX_COLUMNS,
    alarm_cause,
    alarm_columns,
    answer_columns,
    as_written,
    box_cells,
    causes_text,
    print_csv,
)
from fogctl.show.answer_table import LongTable, Row
from fogctl.show.output import Output, align_columns, format_full_table, format_number, format_score, write_line
from fogctl.show.tensors import is_shortened, shape_of, value_lines
from fogctl.stopping import interrupt_on_signals
from foglearn.answers.scoring import NO_OBJECTS, Answer, counts_text
from foglearn.answers.stream import Answers

if TYPE_CHECKING:
    from fogctl.show.mistakes import Mistakes


def alarm_lines(predictions: dict[str, Any]) -> list[str]:
    if "alarms" not in predictions:
        return []
    alarms, faults = predictions["alarms"], predictions["faults"]
    lines = ["", {0: "No alarm.", 1: "1 alarm:"}.get(len(alarms), f"{len(alarms)} alarms:")]
    if alarms:
        cells = [(_start(each), _length(each), _peak(each["peak"]), alarm_cause(each)) for each in alarms]
        lines += format_full_table(("start", "length", "peak", "cause"), cells)
    if faults is not None:
        missed = [_start(fault) for fault in faults if not fault["caught"]]
        unmarked = sum(not alarm["marked"] for alarm in alarms)
        lines.append(
            f"Marked faults caught: {len(faults) - len(missed)} of {len(faults)}. Alarms outside them: {unmarked}."
        )
        lines += [f"Missed: {format_list(missed)}."] if missed else []
    if drawings := predictions.get("drawings"):
        lines.append(f"Drawn in {format_list(drawings, 3)}.")
    return lines


def _start(span: dict[str, Any]) -> str:
    return printable(f"{span['machine']} {as_written(span['start'])}".lstrip())


def _length(alarm: dict[str, Any]) -> str:
    length = f"{alarm['rows']} rows" if alarm["duration_s"] is None else duration_words(alarm["duration_s"])
    if alarm["rows"] == 1:
        return "1 window"
    return length if alarm["occurrences"] == 1 else f"{length}, {alarm['occurrences']} times"


def _peak(ratio: float) -> str:
    return f"{float(f'{ratio:.2g}'):g} x"


MAX_ANSWER_VALUES: Final = 100
"""An answer with more values than this is summarised in the table of outputs."""
_ANSWERS_KEY: Final = '"answers": ['


def print_answers(out: Output, answers: Answers, as_csv: bool = False) -> None:
    """Print the answers as a table, CSV or JSON, and the notes. CSV has the alarms if there are no answers."""
    if out.json:
        answers.keeps_outputs = True
        print_json(answers.batches, lambda: answers.report() | {"outputs": answers.outputs()})
        return
    lines: Iterable[str] = ()
    if not as_csv:
        lines = answer_lines(answers)
    elif answers.options.alarms_only:
        print_csv([alarm_columns(answers.report()["alarms"])])
    else:
        _check_fits_csv(answers.signature)
        print_csv(map(answer_columns, answers.batches))
    for note in answers.report()["notes"]:
        out.note(note)
    out.result(None, lines)


def _check_fits_csv(signature: Signature) -> None:
    outputs = {spec.name for spec in signature.outputs} - {*signature.length_outputs.values()}
    if len(outputs) > 1 and not (
        signature.classes or signature.label or signature.detector or is_anomaly_detector(signature)
    ):
        raise ConfigError("--csv has room for one output of the model, and this one has several; use --json")


@contextmanager
def until_stopped() -> Iterator[None]:
    with suppress(KeyboardInterrupt), interrupt_on_signals():
        yield


def print_json(
    batches: Iterable[Sequence[Answer]], rest: Callable[[], dict[str, Any]], is_stoppable: bool = False
) -> None:
    """Print the envelope with the `rest` of the data. The answers wait in a temporary file until that is known."""
    with tempfile.TemporaryFile("w+") as spool:
        with until_stopped() if is_stoppable else nullcontext():
            for index, batch in enumerate(batches):
                try:
                    text = json.dumps(batch, allow_nan=False)
                except ValueError:  # `json_value` is too slow for all
                    text = json.dumps(json_envelope.json_value(batch))
                spool.write(", " * bool(index) + text[1:-1])
        head, _, tail = json_envelope.success_json({**rest(), "answers": []}).rpartition(_ANSWERS_KEY)
        sys.stdout.write(head + _ANSWERS_KEY)
        spool.seek(0)
        copyfileobj(spool, sys.stdout, 8192)
        write_line(tail)


def answer_lines(answers: Answers) -> Iterator[str]:
    """Compute all answers, and return their lines."""
    answers.keeps_outputs = True
    batches = answers.batches
    first = next(batches, [])
    lists_outputs = bool(first) and _needs_output_table(first, answers.kept_outputs)
    answers.keeps_outputs = lists_outputs
    table = _table_for(first[0]) if first else _Table(lambda answer: ())
    row_names = []
    for batch in chain([first], batches):
        table.add(batch)
        row_names += [answer["row"] for answer in batch] if lists_outputs else []
    if not lists_outputs:
        return chain(table.lines(), _footer_lines(answers.report()))
    lines = [*table.lines()] if first[0].keys() & {"score", "scores"} else []
    gap = [""] * bool(lines and lines[-1])
    return chain(lines, gap, _output_lines(row_names, answers.outputs()), _footer_lines(answers.report()))


def _footer_lines(report: dict[str, Any]) -> Iterator[str]:
    rows = report["rows"]
    for name, unit in (("accuracy", "samples"), ("rmse", "samples"), ("label_accuracy", "labels")):
        if report.get(name) is not None:
            yield f"{name} {format_number(report[name])} on {report['labelled']} {unit}"
    if "counts" in report:
        yield printable(f"{counts_text(report['counts'])} in {format_count(rows, 'photo')}", 2000)
    if "anomalies" in report:
        yield f"{report['anomalies']} of {rows} samples are anomalies"
    if order := report["column_order"]:
        yield printable(f"the values have no names, and were taken in the order {', '.join(order)}")
    yield from alarm_lines(report)
    if "nodes" in report:
        yield f"answered by {report['model']}:{report['version']} on {', '.join(report['nodes'])}"


class _Table(LongTable):
    """`cells` gives the rows of the table for one answer."""

    def __init__(self, cells: Callable[[Answer], Iterable[Row]], *columns: str) -> None:
        super().__init__(*columns)
        self._cells = cells

    def add(self, answers: Sequence[Any]) -> None:
        super().add([(answer["row"], *row) for answer in answers for row in self._cells(answer)])


def _table_for(answer: Answer) -> _Table | Mistakes:
    def verdict(answer: Answer) -> Row:
        return answer["answer"], format_score(answer["score"])

    if "boxes" in answer:
        return _Table(lambda each: box_cells(each, f"({NO_OBJECTS})"), "photo", *BOX_COLUMNS)
    if "scores" in answer:
        from fogctl.show.mistakes import Mistakes

        return Mistakes()
    if "causes" in answer:
        columns = ("row", "answer", "score", "cause")
        return _Table(lambda each: [(*verdict(each), causes_text(each["causes"][: each["anomaly"]]))], *columns)
    if "box" in answer:
        columns = ("row", "answer", "score", "where")
        return _Table(lambda each: [(*verdict(each), box_text(each["box"]) if each["anomaly"] else "")], *columns)
    if "score" in answer:
        return _Table(lambda each: [verdict(each)], "row", "answer", "score")
    return _Table(lambda each: [(_values_text(each["answer"]),)], "row", "answer")


def _values_text(value: Any) -> str:
    if isinstance(value, list):
        return ", ".join(map(_values_text, value[: MAX_ANSWER_VALUES + 1]))
    return printable(value) if isinstance(value, str) else f"{value:.6g}"


def box_text(box: Sequence[float]) -> str:
    left, top, right, bottom = (f"{100 * edge:.0f}" for edge in box)
    return f"{left}-{right} % from the left, {top}-{bottom} % from the top"


def _needs_output_table(answers: Sequence[Answer], output_names: Collection[str]) -> bool:
    """Whether the answers alone would hide an output, or be unreadable."""
    if answers[0].keys() & {"boxes", "causes"}:
        return False
    if "anomaly" in answers[0]:
        return bool({*output_names} - STANDARD_OUTPUTS - {MACHINE_OUTPUT})
    sizes = {prod(shape_of(answer["answer"])) for answer in answers if isinstance(answer["answer"], list)}
    return len(output_names) > 1 or len(sizes) > 1 or any(not 0 < size <= MAX_ANSWER_VALUES for size in sizes)


def _output_lines(row_names: Sequence[str], outputs: dict[str, Any]) -> list[str]:
    """Return a table of each row's outputs by name, followed by the outputs that belong to no single row."""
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
