"""Makes captured rows and events small enough for a thin link, in the form in which the fleet's page shows them."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from io import BytesIO
from typing import Any, Final

import numpy as np
from msgspec.structs import replace

from fog_agent.shared.captured_rows import CapturedRow
from fog_agent.worker.events.messages import Answer
from fog_agent.worker.http.label_page import render_inputs
from fog_agent.worker.timestamps import iso_time
from fog_common.wire.data.examples import (
    MAX_CURVE_POINTS,
    MAX_CURVES,
    MAX_EVENT_VALUES,
    MAX_PHOTO_SIDE,
    MAX_SOUND_BYTES,
    MAX_VALUE_CHARS,
    MAX_VALUES,
    Curve,
    Example,
    NamedValue,
    RecentEvent,
    ShownValue,
)
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.text import printable
from fog_learning.serving.inference.messages import InferTensors

SMALL_PHOTO_SIDE: Final = 96
"""A photo up to this size is enlarged on the page, where the usual losses of JPEG would show."""
MAX_LISTED_NUMBERS: Final = 16
"""A row with more numbers than this, and no names for them, is drawn as a curve."""
MAX_NAME_CHARS: Final = 100
MAX_EVENT_TEXT_CHARS: Final = 200
MAX_EVENT_LIST_ITEMS: Final = 8


def shown_example(row: CapturedRow, tensors: InferTensors, signature: Signature) -> Example:
    confidence = min(1.0, max(0.0, row.confidence))
    example = Example(row.key, _unix_time(row.at), row.version, row.answer, confidence, row.label)
    curves: list[Curve] = []
    values: list[NamedValue] = []
    for rendered in render_inputs(tensors, signature):
        if "rgb" in rendered:
            example = replace(example, jpeg=example.jpeg or small_jpeg(**rendered))
        elif "wav" in rendered:  # a WAV file that is cut short still plays
            example = replace(example, wav=rendered["wav"][:MAX_SOUND_BYTES])
        elif "curves" in rendered:
            curves += [_curve(name, numbers) for name, numbers in rendered["curves"]]
        elif _is_unnamed_series(rendered["values"]):
            curves.append(_curve("", [value for _, _, value in rendered["values"]]))
        else:
            values += [_cell(*cell) for cell in rendered["values"]]
    return replace(example, curves=tuple(curves[:MAX_CURVES]), values=tuple(values[:MAX_VALUES]))


def shown_event(source: str, event: Answer) -> RecentEvent:
    values = dict(_flat_fields(event.fields))
    shown = dict(list(values.items())[:MAX_EVENT_VALUES])
    return RecentEvent(source, _unix_time(event.time), event.version, shown)


def small_jpeg(height: int, width: int, rgb: bytes, aspect: float | None = None) -> bytes:
    """`aspect` is the true width over height of a picture that was squeezed into the model's input."""
    from PIL import Image

    image = Image.frombytes("RGB", (width, height), rgb)
    if aspect:
        side = max(width, height)
        image = image.resize((max(1, round(side * min(1, aspect))), max(1, round(side / max(1, aspect)))))
    image.thumbnail((MAX_PHOTO_SIDE, MAX_PHOTO_SIDE))
    file = BytesIO()
    if max(height, width) <= SMALL_PHOTO_SIDE:
        image.save(file, "JPEG", quality=92, subsampling=0, optimize=True)
    else:
        image.save(file, "JPEG", quality=75, optimize=True)
    return file.getvalue()


def _curve(name: str, values: Sequence[float]) -> Curve:
    """Shorten a long curve to the lowest and highest value of each stretch, so that no spike is lost."""
    if len(values) > MAX_CURVE_POINTS:
        stretches = np.array_split(np.array(values, float), MAX_CURVE_POINTS // 2)
        values = [extreme.reduce(stretch) for stretch in stretches for extreme in (np.fmin, np.fmax)]
    return Curve(printable(name, MAX_NAME_CHARS), tuple(_finite(float(value)) for value in values))


def _is_unnamed_series(cells: Sequence[tuple[str, str, Any]]) -> bool:
    return len(cells) > MAX_LISTED_NUMBERS and all(
        name == str(index) and isinstance(value, int | float) for index, (name, _, value) in enumerate(cells)
    )


def _cell(name: str, kind: str, value: object) -> NamedValue:
    shown = _shown_value(value, MAX_VALUE_CHARS)
    if isinstance(shown, float) and kind == "time":
        shown = iso_time(shown)
    elif isinstance(shown, float) and kind == "boolean":
        shown = bool(shown)
    return NamedValue(printable(name, MAX_NAME_CHARS), shown)


def _flat_fields(fields: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, ShownValue]]:
    """Yield the plain fields first, and then the nested ones. Long lists, such as a detector's boxes, are left out."""
    for name, value in fields.items():
        shown_name = printable(f"{prefix}{name}", MAX_NAME_CHARS)
        if not isinstance(value, dict | list | tuple):
            yield shown_name, _shown_value(value, MAX_EVENT_TEXT_CHARS)
        elif not isinstance(value, dict) and _is_short_list_of_numbers(value):
            yield shown_name, ", ".join(f"{item:.4g}" for item in value)
    for name, value in fields.items():
        if isinstance(value, dict):
            yield from _flat_fields(value, f"{prefix}{name}.")


def _is_short_list_of_numbers(items: Sequence[object]) -> bool:
    return 0 < len(items) <= MAX_EVENT_LIST_ITEMS and all(isinstance(item, int | float) for item in items)


def _shown_value(value: object, max_chars: int) -> ShownValue:
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, int | float):
        return _finite(float(value))
    text = value.decode(errors="replace") if isinstance(value, bytes) else str(value).encode(errors="replace").decode()
    return text if len(text) <= max_chars else text[: max_chars - 1] + "…"


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) and abs(value) <= 1e300 else None


def _unix_time(seconds: float) -> float:
    """A sensor may have sent any time with its reading."""
    return seconds if 0 <= seconds <= 1e11 else 0.0
