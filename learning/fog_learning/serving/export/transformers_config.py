"""Reads what the files `config.json` and `preprocessor_config.json` of transformers say about a detector.

They lie beside the ONNX file, which the coordinator gets alone. So a push copies their facts into its metadata.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct

from fog_common.wire.data.boxes import Activation

CONFIG_KEY: Final = "transformers_detector"
_SOFTMAX_TYPES: Final = ("detr", "yolos", "table-transformer")
_UNNORMALISED_TYPES: Final = ("rt_detr", "rt_detr_v2", "d_fine")
_SIGMOID_TYPES: Final = (*_UNNORMALISED_TYPES, "deformable_detr", "conditional_detr", "dab-detr", "lw_detr", "rf_detr")
_RESAMPLE_NAMES: Final = ("nearest", "lanczos", "bilinear", "bicubic", "box", "hamming")


class TransformersConfig(Struct, frozen=True):
    classes: dict[int, str] = {}
    activation: Activation | None = None
    image: dict[str, Any] = {}
    """The keys of an image declaration."""
    size: tuple[int, int] | None = None
    """The height and width for an input that leaves them free."""


class _ModelFile(Struct, frozen=True):
    model_type: str = ""
    architectures: list[str] | None = None
    id2label: dict[int, str] = {}


class _PreprocessorFile(Struct, frozen=True):
    size: dict[str, int | None] | int | None = None
    resample: int = 2
    do_rescale: bool = True
    rescale_factor: float = 1 / 255
    do_normalize: bool | None = None
    image_mean: list[float] | float = msgspec.field(default_factory=lambda: [0.485, 0.456, 0.406])
    image_std: list[float] | float = msgspec.field(default_factory=lambda: [0.229, 0.224, 0.225])


def config_beside(file: Path) -> TransformersConfig | None:
    """Return the facts from the files beside an ONNX file, or None unless they are those of a detector."""
    folder = file.absolute().parent
    if folder.name == "onnx" and not (folder / "config.json").exists():  # the layout of the Hugging Face hub
        folder = folder.parent
    model = _read_json(folder / "config.json", _ModelFile)
    if model is None:
        return None
    is_known = model.model_type in (*_SOFTMAX_TYPES, *_SIGMOID_TYPES)
    if not (is_known or any(name.endswith("ForObjectDetection") for name in model.architectures or ())):
        return None
    activation: Activation = "softmax" if model.model_type in _SOFTMAX_TYPES else "sigmoid"
    preprocessor = _read_json(folder / "preprocessor_config.json", _PreprocessorFile)
    if preprocessor is None and is_known:
        preprocessor = _PreprocessorFile()
    return TransformersConfig(
        model.id2label,
        activation if is_known else None,
        _image_keys(preprocessor, model.model_type) if preprocessor else {},
        _size(preprocessor) if preprocessor else None,
    )


def stored_config(metadata: Mapping[str, str]) -> TransformersConfig | None:
    try:
        return msgspec.json.decode(metadata.get(CONFIG_KEY, ""), type=TransformersConfig)
    except (msgspec.MsgspecError, RecursionError):
        return None


def _read_json(file: Path, type: Any) -> Any:
    """Return None for a missing file, and for one of another program."""
    try:
        return msgspec.json.decode(file.read_text("utf-8-sig"), type=type)
    except (OSError, ValueError, msgspec.MsgspecError, RecursionError):
        return None


def _image_keys(preprocessor: _PreprocessorFile, model_type: str) -> dict[str, Any]:
    white = round(255 * preprocessor.rescale_factor, 6) if preprocessor.do_rescale else 255
    keys: dict[str, Any] = {"scale": [0, white], "fit": "stretch"}
    if preprocessor.resample in range(len(_RESAMPLE_NAMES)):
        keys["resample"] = _RESAMPLE_NAMES[preprocessor.resample]
    normalises = preprocessor.do_normalize
    if normalises or (normalises is None and model_type not in _UNNORMALISED_TYPES):
        keys |= {"mean": preprocessor.image_mean, "std": preprocessor.image_std}
    return keys


def _size(preprocessor: _PreprocessorFile) -> tuple[int, int] | None:
    """Return the size that the processor gives to a landscape photo of 4 to 3."""
    sides = preprocessor.size if isinstance(preprocessor.size, dict) else {"shortest_edge": preprocessor.size}
    height = sides.get("height") or sides.get("max_height")
    width = sides.get("width") or sides.get("max_width")
    if height and width:
        return height, width
    if shortest := sides.get("shortest_edge"):
        return shortest, min(shortest * 4 // 3, sides.get("longest_edge") or 2 * shortest)
    return None
