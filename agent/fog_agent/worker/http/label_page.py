"""Serves the web page on which a person labels captured rows, and renders the rows for it.

The page does not show the model's prediction, which would bias that person.
"""

from __future__ import annotations

import base64
import hashlib
import re
import wave
from collections.abc import Sequence
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec
import numpy as np

from fog_agent.worker.http.response import HttpResponse
from fog_agent.worker.request_errors import HttpError
from fog_common.errors import FogError
from fog_common.wire.data.media import DeclaredImage, SoundInput
from fog_common.wire.serving.deployment import ServedColumn, Signature
from fog_learning.data.requests.served_columns import column_inputs
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.media import unscaled_pixels
from fog_learning.serving.inference.messages import InferTensors

if TYPE_CHECKING:
    from fog_agent.shared.capture_store import CaptureStore

MAX_SHOWN_VALUES: Final = 1000
"""How many values of one input the page lists."""
MAX_SHOWN_CURVES: Final = 16


def label_page() -> HttpResponse:
    """Return the page, with a content security policy that allows only its own inline script and style."""
    text = Path(__file__).with_name("label_page.html").read_text(encoding="utf-8")
    csp_rules = [
        "default-src 'none'",
        "connect-src 'self'",
        "img-src data:",
        "media-src data:",
        "form-action 'none'",
        "frame-ancestors 'none'",
    ]
    for tag, content in re.findall(r"<(style|script)>(.*?)</\1>", text, re.DOTALL):
        digest = base64.b64encode(hashlib.sha256(content.encode()).digest()).decode()
        csp_rules.append(f"{tag}-src 'sha256-{digest}'")
    csp_rules.append("require-trusted-types-for 'script'")
    return HttpResponse(
        text.encode(), 200, {"content-security-policy": "; ".join(csp_rules)}, "text/html; charset=utf-8"
    )


def next_example(store: CaptureStore, body: bytes) -> bytes:
    """Return the newest unlabelled row as JSON.

    `body` is a JSON list of the keys of rows to skip. Raise HttpError if it is malformed or the store cannot be read.
    """
    try:
        skipped = msgspec.json.decode(body or b"[]", type=set[str])
        keys = [row.key for row in store.rows("unlabelled", len(skipped) + 1) if row.key not in skipped]
        inputs_by_key = store.inputs(keys[:1])
        signature = store.signature()
        state = store.state(0)  # only its row counts are needed, so the model version does not matter
    except (msgspec.MsgspecError, ValueError):
        raise HttpError("bad_input", "expected a JSON list of the keys to skip") from None
    except FogError as error:
        raise HttpError("not_ready", str(error)) from None
    reply: dict[str, Any] = {"model": store.model, "rows": state.rows, "labelled": state.labelled}
    if inputs_by_key and signature is not None:
        inputs = render_inputs(inputs_by_key[keys[0]], signature)
        reply |= {"key": keys[0], "classes": signature.classes, "inputs": inputs}
    return msgspec.json.encode(reply)


def render_inputs(tensors: InferTensors, signature: Signature) -> list[dict[str, Any]]:
    """Render each input of a captured row, as `rgb` with `height` and `width`, `wav`, `curves` or `values`."""
    row_by_input = {tensor.name: tensor_array(tensor)[0, ...] for tensor in tensors}
    if signature.declared_input:  # the model's author has declared how an image or a sound is scaled
        return [_render_declared_media(row, signature.declared_input) for row in row_by_input.values()]
    columns = {spec.name: served_columns for spec, served_columns in column_inputs(signature)}
    return [_render_input(row, columns.get(name, ())) for name, row in row_by_input.items()]


def _render_declared_media(row: np.ndarray[Any, Any], declared: DeclaredImage | SoundInput) -> dict[str, Any]:
    """Render an image in its original colours, or a recording as a WAV file.

    `declared` is the model's description of its input, whose `scale` is the range of the row's values.
    """
    if isinstance(declared, DeclaredImage):
        return _render_input(unscaled_pixels(row, declared).round().clip(0, 255).astype(np.uint8), ())
    file = BytesIO()
    with wave.open(file, "wb") as writer:
        writer.setparams((1, 2, declared.rate, 0, "NONE", ""))  # one channel of uncompressed 16-bit samples
        lowest_value, _ = declared.scale  # -1 or -32768
        samples = row.astype(float) * (32768 / -lowest_value)
        writer.writeframes(samples.round().clip(-32768, 32767).astype("<i2").tobytes())
    return {"wav": file.getvalue()}


def _render_input(row: np.ndarray[Any, Any], columns: Sequence[ServedColumn]) -> dict[str, Any]:
    """Render an image as RGB bytes, a window of a time series as curves, and anything else as named values."""
    is_image = row.dtype != object and row.ndim == 3 and (row.shape[0] in (1, 3) or row.shape[2] in (1, 3))
    if is_image:
        channels_last = np.moveaxis(row, 0, 2) if row.shape[0] in (1, 3) else row
        pixels = np.nan_to_num(channels_last.astype(float), posinf=0, neginf=0)
        if row.dtype != np.uint8 or pixels.max() <= 16:  # bytes this small would look black, so stretch them too
            pixels = (pixels - pixels.min()) * 255 / (np.ptp(pixels) or 1)
        return {
            "height": pixels.shape[0],
            "width": pixels.shape[1],
            "rgb": np.broadcast_to(pixels, (*pixels.shape[:2], 3)).astype(np.uint8).tobytes(),
        }
    columns = columns or [ServedColumn(str(index) if row.size > 1 else "") for index in range(MAX_SHOWN_VALUES)]
    if row.dtype != object and row.ndim == 2:
        return {
            "curves": [
                (column.name, values) for column, values in zip(columns, row[:MAX_SHOWN_CURVES].tolist(), strict=False)
            ]
        }
    return {
        "values": [
            (column.name, column.kind, value)
            for column, value in zip(columns, row.ravel()[:MAX_SHOWN_VALUES].tolist(), strict=False)
        ]
    }
