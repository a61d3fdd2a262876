"""Validates a user's declaration that a served model takes an image or a sound. Does no I/O.

A declaration is a dict that says how a node preprocesses a file in a request into the model's input. Keys that the user
leaves out are inferred from the input's shape and type. All errors are ConfigError, and name the key.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import prod
from typing import Annotated, Any, Final, Literal, TypeVar

import msgspec
from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace

from fog_common.config import convert
from fog_common.errors import ConfigError
from fog_common.wire.data.media import (
    DeclaredImage,
    FitMode,
    ImageSide,
    PixelValue,
    Resample,
    SampleCount,
    SampleRate,
    SoundInput,
)
from fog_common.wire.serving.deployment import TensorSpec
from fog_common.wire.types import Finite, StrictStruct

PIXEL_RANGE: Final = (0.0, 255.0)
INT16_RANGE: Final = (-32768.0, 32767.0)
_INTEGER_PIXEL_TYPES: Final = ("UINT8", "UINT16", "INT16", "INT32", "INT64")
_Positive = Annotated[float, Meta(gt=0, le=1e6)]
_Sides = Annotated[tuple[ImageSide, ...], Meta(min_length=2, max_length=2)]
"""Height and width. It is not `tuple[ImageSide, ImageSide]`, which msgspec misreads in a union with a bounded int."""
_Keys = TypeVar("_Keys")


class ImageKeys(StrictStruct):
    """The keys of an image declaration. A key left at None is inferred from the input, or else is an error."""

    scale: tuple[Finite, Finite] | None = None
    """The values of black and white, before `mean` and `std` are applied."""
    mean: Finite | tuple[Finite, ...] = ()
    std: _Positive | tuple[_Positive, ...] = ()
    fit: FitMode | None = None
    """How an image of another aspect ratio is fitted: `stretch`, `crop` or `pad`."""
    resize: ImageSide | _Sides | None = None
    """The size to which an image is resized before its centre of `size` is cut out."""
    resample: Resample = "bilinear"
    size: ImageSide | _Sides | None = None
    channels: Literal[1, 3] | None = None
    channels_last: bool | None = None
    bgr: bool = False
    pad_value: PixelValue = 0
    """The grey of the bars of `pad`, from 0 to 255."""
    pad_at_end: bool = False
    """Whether `pad` puts the image in the top left corner instead of the centre."""


class SoundKeys(StrictStruct):
    """The keys of a sound declaration: the sample rate, the number of samples, and the range of their values."""

    rate: SampleRate
    length: SampleCount | None = None
    scale: tuple[Finite, Finite] | None = None
    min_length: SampleCount | UnsetType = UNSET


def declared_input(
    kind: str, keys: Any, inputs: tuple[TensorSpec, ...]
) -> tuple[DeclaredImage | SoundInput, TensorSpec]:
    """Validate and complete a declaration.

    Args:
        kind: "image" or "sound".
        keys: The declaration as the user wrote it.
        inputs: The model's inputs, of which there must be exactly one.

    Returns:
        The complete declaration, and the model's input with the declared sizes in place of its free axes.
    """
    if len(inputs) != 1:
        raise ConfigError(
            f"{kind}: a file can only become a model's one input, "
            f"and this model has {', '.join(spec.name for spec in inputs)}"
        )
    (spec,) = inputs
    if len(spec.shape) < 2 or spec.shape[0] not in (-1, 1):
        raise ConfigError(
            f"{kind}: {_describe_input(spec)}; export the model with a first axis for the batch, which is free or 1"
        )
    declared, shape = _declare_image(keys, spec) if kind == "image" else _declare_sound(keys, spec)
    return declared, replace(spec, shape=(spec.shape[0], *shape))


def to_json_value(value: Any) -> Any:
    """Return a declaration as JSON would give it: tuples, arrays and tensors become lists."""
    try:
        return msgspec.json.decode(msgspec.json.encode(value, enc_hook=_to_builtin))
    except (AttributeError, TypeError):
        raise ConfigError(
            "a declaration of an image or a sound is a dict of numbers, lists and words, "
            "without objects such as transforms"
        ) from None


def _to_builtin(value: Any) -> Any:
    return dict(value) if isinstance(value, Mapping) else value.tolist()


def _parse_keys(kind: str, keys: Any, type: type[_Keys]) -> _Keys:
    if not isinstance(keys, dict):
        example = '{"scale": [0, 1], "fit": "stretch"}' if kind == "image" else '{"rate": 16000}'
        raise ConfigError(f"{kind}: expected a dict such as {example}")
    if isinstance(keys.get("scale"), int | float | str):
        ranges = (
            "[0, 1] after ToTensor or / 255, [0, 255] or [-1, 1]" if kind == "image" else "[-1, 1] or [-32768, 32767]"
        )
        raise ConfigError(f"{kind}.scale: expected the range of the values, such as {ranges}")
    return convert(keys, type, key=kind)


def _declare_image(raw_keys: Any, spec: TensorSpec) -> tuple[DeclaredImage, tuple[int, ...]]:
    keys = _parse_keys("image", raw_keys, ImageKeys)
    if spec.datatype not in _INTEGER_PIXEL_TYPES and not spec.datatype.startswith("FP"):
        raise ConfigError(f"image: {_describe_input(spec)}, and pixels need floats or UINT8")
    channels, size, channels_last = _image_axes(keys, spec)
    missing = []
    if keys.scale is None and spec.datatype not in _INTEGER_PIXEL_TYPES:
        missing.append(
            "image.scale is missing: give the range of the pixels before any mean and std, "
            "[0, 1] after ToTensor or / 255, or [0, 255]"
        )
    if keys.fit is None and keys.resize is None:
        missing.append(
            "image.fit is missing: give stretch if training resized to both sides, crop if it kept the centre, or pad"
        )
    if missing:
        raise ConfigError("; ".join(missing))
    resize = _as_pair(keys.resize)
    if resize is not None and (keys.fit == "pad" or resize[0] < size[0] or resize[1] < size[1]):
        raise ConfigError(
            f"image.resize: the centre of {list(size)} is cut from it, so it must be at least that, "
            "and does not go with fit: pad"
        )
    if keys.bgr and channels == 1:
        raise ConfigError(f"image.bgr: {_describe_input(spec)}, which is grey; leave the key out")
    fit = keys.fit or ("crop" if isinstance(keys.resize, int) else "stretch")  # as torchvision's Resize
    if fit != "pad" and (keys.pad_value or keys.pad_at_end):
        raise ConfigError(f"image.fit: pad_value and pad_at_end go with pad, not with {fit}; leave them out")
    scale, mean, std = _image_scale(keys, spec, channels)
    image = DeclaredImage(size, channels, fit, keys.resample, resize, scale, mean, std, channels_last, keys.bgr)
    image = replace(image, pad_value=keys.pad_value or UNSET, pad_at_end=keys.pad_at_end or UNSET)
    full_shape = (*size, channels) if channels_last else (channels, *size)
    row_shape_by_axis_count = {1: (prod(full_shape),), 2: size, 3: full_shape}
    return image, row_shape_by_axis_count[len(spec.shape) - 1]


def _image_axes(keys: ImageKeys, spec: TensorSpec) -> tuple[Literal[1, 3], tuple[int, int], bool]:
    """Return the number of channels, the size, and whether the channels come last.

    A row may be an image with a channel axis, a grey image without one, or either of these flattened.
    """
    row_shape = spec.shape[1:]
    size = _as_pair(keys.size)
    if len(row_shape) > 3:
        raise ConfigError(f"image: {_describe_input(spec)}, which has too many axes for images")
    channels_last = keys.channels_last
    if channels_last is None:
        channels_last = len(row_shape) == 3 and row_shape[0] not in (1, 3) and row_shape[2] in (1, 3)
    # Find what the input's shape says of the channels and of (height, width). -1 means that it does not say.
    if len(row_shape) == 1:
        input_channels = row_shape[0] / prod(size) if size and row_shape[0] > 0 else -1
        sides = (-1, -1)
    elif len(row_shape) == 2 or channels_last:
        input_channels = prod(row_shape[2:])
        sides = (row_shape[0], row_shape[1])
    else:
        input_channels = row_shape[0]
        sides = (row_shape[1], row_shape[2])
    if size is None and min(sides) < 1:
        raise ConfigError(
            f"image.size is missing: {_describe_input(spec)}, which does not tell it; give [HEIGHT, WIDTH]"
        )
    if size is not None and any(
        side not in (-1, declared_side) for side, declared_side in zip(sides, size, strict=True)
    ):
        raise ConfigError(
            f"image.size: {list(size)} is not the height and width of the model's input: "
            f"{_describe_input(spec)}; leave the key out"
        )
    if input_channels not in (-1, 1, 3):
        raise ConfigError(
            f"{'image.size' if len(row_shape) == 1 else 'image'}: "
            f"{_describe_input(spec)}, which is no such image with 1 or 3 channels"
        )
    if keys.channels is not None and input_channels not in (-1, keys.channels):
        raise ConfigError(
            f"image.channels: {_describe_input(spec)}, which does not have {keys.channels}; leave the key out"
        )
    channels: Literal[1, 3] = keys.channels or (1 if input_channels == 1 else 3)
    return channels, size or sides, channels_last


def _image_scale(
    keys: ImageKeys, spec: TensorSpec, channels: int
) -> tuple[tuple[float, float], tuple[float, ...], tuple[float, ...]]:
    """Return the pixel range, and the mean and std of each channel."""
    scale = keys.scale or PIXEL_RANGE
    low, high = scale
    if low >= high:
        raise ConfigError(
            f"image.scale: expected the value of black and then a larger one of white, got [{low:g}, {high:g}]"
        )
    mean = _per_channel("mean", keys.mean, channels)
    std = _per_channel("std", keys.std, channels)
    if spec.datatype in _INTEGER_PIXEL_TYPES and (scale != PIXEL_RANGE or mean or std):
        raise ConfigError(
            f"image.scale: {_describe_input(spec)}, so it takes pixels from 0 to 255; leave out scale, mean and std"
        )
    span = high - low
    # A common mistake is to give statistics for pixels from 0 to 1 together with a scale from 0 to 255.
    meant_for_unit_range = mean and std and span > 100 and max(*mean, *std) < 1
    problem = f"is not that of pixels from {low:g} to {high:g}; `scale` is the range before mean and std"
    if any(not low <= channel_mean <= high for channel_mean in mean) or meant_for_unit_range:
        raise ConfigError(f"image.mean: {list(mean)} {problem}")
    if any(channel_std > 2 * span for channel_std in std):
        raise ConfigError(f"image.std: {list(std)} {problem}")
    return scale, mean, std


def _per_channel(key: str, value: float | tuple[float, ...], channels: int) -> tuple[float, ...]:
    values = value if isinstance(value, tuple) else (value,)
    if len(values) not in (0, 1, channels):
        qualifier = f", or {channels}" if channels > 1 else " for a grey image"
        raise ConfigError(f"image.{key}: expected one number{qualifier}, got {len(values)}")
    return values * channels if len(values) == 1 else values


def _as_pair(value: int | tuple[int, ...] | None) -> tuple[int, int] | None:
    if value is None:
        return None
    return (value, value) if isinstance(value, int) else (value[0], value[1])


def _declare_sound(raw_keys: Any, spec: TensorSpec) -> tuple[SoundInput, tuple[int, ...]]:
    keys = _parse_keys("sound", raw_keys, SoundKeys)
    row_shape = spec.shape[1:]
    if spec.datatype != "INT16" and not spec.datatype.startswith("FP"):
        raise ConfigError(f"sound: {_describe_input(spec)}, and samples need floats or INT16")
    lengths_other_than_1 = [length for length in row_shape if length != 1]
    if len(lengths_other_than_1) != 1:
        raise ConfigError(
            f"sound: {_describe_input(spec)}, which is not one channel of samples; "
            "compute features such as a spectrogram in the model"
        )
    (input_length,) = lengths_other_than_1
    if keys.length is None and input_length < 0:
        raise ConfigError(
            f"sound.length is missing: {_describe_input(spec)}, which does not tell it; give the number of samples"
        )
    if keys.length is not None and input_length not in (-1, keys.length):
        raise ConfigError(f"sound.length: {_describe_input(spec)}, not {keys.length} samples; leave the key out")
    scale = keys.scale or (INT16_RANGE if spec.datatype == "INT16" else (-1, 1))
    is_unit_range_of_floats = scale == (-1, 1) and spec.datatype != "INT16"
    if scale != INT16_RANGE and not is_unit_range_of_floats:
        raise ConfigError("sound.scale: expected [-32768, 32767], or for an input of floats also [-1, 1]")
    length = keys.length or input_length
    return SoundInput(keys.rate, length, scale, keys.min_length), tuple(
        1 if size == 1 else length for size in row_shape
    )


def _describe_input(spec: TensorSpec) -> str:
    return f"input {spec.name!r} is {spec.datatype} {list(spec.shape)}"
