"""Prints the answers of `fogctl predict` for a video: a line for each frame as it comes, and then a summary.

No answer stays in memory, because a camera may run for days. With --json they wait in a temporary file.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, Final

from fog_common.wire.text import format_count, format_duration, printable
from fogctl.show.answer_csv import box_columns, print_csv
from fogctl.show.answers import box_text, print_json, until_stopped
from fogctl.show.output import Output, align_columns, format_number, format_score, write_line
from fogctl.show.tensors import shape_of
from foglearn.answers.scoring import counts_text

MAX_LINE_VALUES: Final = 8
TIME_WIDTH: Final = 11
MIN_ANSWER_WIDTH: Final = 7
MAX_ANSWER_WIDTH: Final = 30


class FrameSummary:
    """Counts the frames, and how often each class or an anomaly was the answer, or an object of a class was found."""

    def __init__(self) -> None:
        self.frames = 0
        self.last_time_s = 0.0
        self.counts: Counter[str] = Counter()
        self.is_interrupted = True
        """Whether the user stopped the frames before they ended."""

    def counting(self, answers: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
        for answer in answers:
            self.frames += 1
            self.last_time_s = answer["time"]
            if (verdict := _verdict(answer)) is not None:
                self.counts[verdict] += 1
            elif _has_objects(answer):
                self.counts.update(name for name, count in answer["counts"].items() if count)
            yield answer
        self.is_interrupted = False

    def as_json(self) -> dict[str, Any]:
        return {
            "frames": self.frames,
            "duration_s": self.last_time_s,
            "counts": dict(self.counts.most_common()),
            "interrupted": self.is_interrupted,
        }

    def lines(self, source: str, are_parts: bool = False) -> list[str]:
        ending = ", until you stopped it" if self.is_interrupted else ""
        title = f"{format_count(self.frames, 'frame')} from {format_duration(self.last_time_s)} of {source}{ending}"
        if are_parts:
            title = f"{format_count(self.frames, 'part')} in {source}{ending}"
        shares = [
            (f"  {printable(name)}", str(count), f"{100 * count / self.frames:.1f} %")
            for name, count in self.counts.most_common()
        ]
        return ["", title, *(align_columns(shares) if shares else ())]


def print_frames(
    out: Output,
    about: dict[str, Any],
    classes: Iterable[str],
    answers: Iterable[dict[str, Any]],
    are_parts: bool = False,
) -> None:
    """Print the answers until they end or the user stops them. `about` has the `source`, and other data for --json."""
    summary = FrameSummary()
    if out.json:
        print_json(
            ([answer] for answer in summary.counting(answers)), lambda: about | summary.as_json(), is_stoppable=True
        )
        return
    answer_width = min(max([MIN_ANSWER_WIDTH, *map(len, classes)]), MAX_ANSWER_WIDTH)
    with until_stopped():
        for answer in summary.counting(answers):
            if summary.frames == 1:
                write_line(_line("time", _header(answer), answer_width))
            write_line(_line(_clock(answer["time"]), _cells(answer), answer_width))
    for line in summary.lines(about["source"], are_parts):
        write_line(line)


def print_frames_as_csv(answers: Iterable[dict[str, Any]]) -> None:
    """Print the boxes of a detector until the frames end or the user stops them."""
    with until_stopped():
        print_csv(box_columns([answer], "time", "time") for answer in answers)


def _verdict(answer: dict[str, Any]) -> str | None:
    """Return the class, or whether the frame is an anomaly, or None for a model that says neither."""
    if isinstance(answer.get("anomaly"), bool):
        return "anomaly" if answer["anomaly"] else "normal"
    return answer["class"] if isinstance(answer.get("class"), str) else None


def _has_objects(answer: dict[str, Any]) -> bool:
    """Whether it is a detector's answer. No output of a graph becomes a dict."""
    return isinstance(answer.get("counts"), dict)


def _other_fields(answer: dict[str, Any]) -> dict[str, Any]:
    """Return the fields that follow the time and the verdict."""
    verdict_key = "anomaly" if isinstance(answer.get("anomaly"), bool) else "class"
    shown_keys = ("time",) if _verdict(answer) is None else ("time", verdict_key)
    details = ("ratio", "learned") if "baseline" in answer else ()
    return {key: value for key, value in answer.items() if key not in (*shown_keys, *details)}


def _header(answer: dict[str, Any]) -> list[str]:
    if _verdict(answer) is None:
        return ["answer"]
    return ["answer", *(key for key in _other_fields(answer) if key in ("probability", "score"))]


def _cells(answer: dict[str, Any]) -> list[str]:
    """Return the cells under `_header`, and then any further outputs with their names."""
    if _has_objects(answer):
        return [counts_text(answer["counts"])]
    verdict = _verdict(answer)
    cells = [] if verdict is None else [verdict]
    for key, value in _other_fields(answer).items():
        if verdict is not None and key in ("probability", "score") and isinstance(value, float):
            cells.insert(1, format_score(value) if key == "score" else format_number(value))
        elif key == "box" and _has_anomaly_box(answer):
            cells += [box_text(value)] if answer["anomaly"] else []
        else:
            cells.append(_value_text(value) if key in ("value", "values") else f"{key}: {_value_text(value)}")
    return cells


def _has_anomaly_box(answer: dict[str, Any]) -> bool:
    box = answer["box"]
    return answer.keys() >= {"time", "score", "anomaly", "box"} and shape_of(box) == [4] and None not in box


def _value_text(value: Any) -> str:
    if not isinstance(value, list):
        return f"{value:.6g}" if isinstance(value, float) else "-" if value is None else str(value)
    shape = shape_of(value)
    if len(shape) > 1 or len(value) > MAX_LINE_VALUES:
        return f"{' × '.join(map(str, shape))} values"
    return ", ".join(map(_value_text, value)) or "none"


def _line(time_text: str, cells: list[str], answer_width: int) -> str:
    return "  ".join([time_text.ljust(TIME_WIDTH), cells[0].ljust(answer_width), *cells[1:]]).rstrip()


def _clock(seconds: float) -> str:
    """Format 75.5 as 0:01:15.500, as a video player shows it."""
    minutes, milliseconds = divmod(round(seconds * 1000), 60_000)
    return f"{minutes // 60}:{minutes % 60:02}:{milliseconds / 1000:06.3f}"
