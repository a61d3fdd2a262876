"""Exports a pretrained network as the frozen base of a detector, with the features that `models/detector.py` reads.

This runs on the machine that submits the job, and imports torch and transformers.

It also finds a fixed projection that keeps most of what a network's features say, without seeing anyone's photos.

It consists of the principal components of the features of drawn pictures. Overlapping shapes of all sizes have edges,
corners and textures in about the mixture that photos have.
"""

from __future__ import annotations

from collections.abc import Iterator
from inspect import signature
from math import ceil, prod
from typing import Any, Final, Literal

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode

from fog_common.errors import ConfigError
from fog_learning.data.random_streams import stream
from fog_learning.job.pretrained import MAX_PATCHES_PER_SIDE, PATCHES_OUTPUT
from fog_learning.models.detector import COARSE_FEATURES, FEATURE_SCALE, FINE_FEATURES
from fog_learning.models.pretrained.base_file import BaseDescription, GraphDescription
from fog_learning.models.pretrained.frozen_graph import pack_frozen_base
from fog_learning.models.pretrained.network import Backbone
from fog_learning.serving.export.base_graph import PATCH_STRIDE, checked_graph, random_images, token_map, write_graph

PICTURE_PIXELS: Final = 12 * 320 * 320
"""The pictures have about this many pixels in all."""
MAX_PICTURES: Final = 24
WHITENING: Final = 0.25
"""Each component is divided by this power of its variance. At 0.5, the faintest would count as much as the first."""
MIN_VARIANCE_SHARE: Final = 1e-4
"""No component counts as fainter than this share of the first, so that rounding noise is not magnified."""


def drawn_pictures(shape: tuple[int, ...]) -> Iterator[Tensor]:
    """Yield the same pictures of striped and grainy ellipses and rectangles every time, with pixels from 0 to 255."""
    channels, height, width = shape
    rng = stream("pictures")
    y, x = np.mgrid[:height, :width].astype(np.float32)
    for _ in range(min(MAX_PICTURES, ceil(PICTURE_PIXELS / prod(shape[1:])))):
        picture = np.zeros((height, width, channels), np.float32) + rng.uniform(0, 255, channels)
        radii = np.exp(rng.uniform(np.log(4), np.log(max(8, 0.375 * max(height, width))), rng.randint(20, 120)))
        for radius in sorted(radii.tolist(), reverse=True):
            _draw_shape(picture, x - rng.uniform(0, width), y - rng.uniform(0, height), radius, rng)
        yield torch.from_numpy(picture.clip(0, 255)).permute(2, 0, 1).float()


def _draw_shape(picture: Any, x: Any, y: Any, radius: float, rng: np.random.RandomState) -> None:
    """Draw a shape around the point where `x` and `y`, the coordinates of each pixel, are zero."""
    angle = rng.uniform(0, np.pi)
    cosine, sine = float(np.cos(angle)), float(np.sin(angle))
    along = (x * cosine + y * sine) / radius
    across = (y * cosine - x * sine) / (radius * rng.uniform(0.2, 1))
    is_ellipse = rng.rand() < 0.6
    inside = (along**2 + across**2 if is_ellipse else np.maximum(abs(along), abs(across))) < 1
    colour = rng.uniform(20, 235) + rng.normal(0, 30, picture.shape[2])
    stripes = rng.normal(0, 20) * np.sin(along[inside] * rng.uniform(0, 4) ** 2)
    grain = rng.normal(0, rng.uniform(0, 3.5) ** 2, len(stripes))
    picture[inside] = colour + (stripes + grain)[:, None]


def principal_projection(maps: Tensor, count: int) -> nn.Module:
    """Return a 1x1 convolution that centres features like those of `maps`, and turns them into `count` features."""
    width = maps.shape[1]
    samples = maps.permute(0, 2, 3, 1).reshape(-1, width)
    mean = samples.mean(0)
    centred = samples - mean
    variances, directions = torch.linalg.eigh((centred.T @ centred).double() / len(samples))
    variances = variances.clamp(min=max(1e-12, MIN_VARIANCE_SHARE * float(variances[-1])))
    components = (directions / variances**WHITENING)[:, -count:].T
    # An eigenvector's sign is arbitrary, and would otherwise depend on the library.
    components *= components.gather(1, components.abs().argmax(1, keepdim=True)).sign()
    # A rotation gives all features about the same range, so that one byte suits each.
    rotation, _ = torch.linalg.qr(torch.from_numpy(stream("rotation").normal(size=(count, len(components)))))
    matrix = (rotation @ components).float()
    convolution = nn.Conv2d(width, count, 1)
    convolution.weight.data = matrix[:, :, None, None].contiguous()
    convolution.bias.data = -matrix @ mean
    return convolution


UNROUNDED: Final = "base/unrounded"
CUTTABLE_MODELS: Final = ("resnet", "regnet")
"""These still run when their last stages are removed. The exporter drops the unused layers of others."""
OTHER_SOURCE: Final = "choose a model such as microsoft/resnet-50 or facebook/dinov2-small"


class _Maps(nn.Module):  # type: ignore[misc]
    """Gives a late map of features with a position for each patch, and an early one with a position for each cell."""

    def __init__(self, backbone: Backbone, size: tuple[int, ...]) -> None:
        super().__init__()
        self.backbone = backbone
        patch_size = getattr(backbone.model.config, "patch_size", 0)
        has_stages = not (patch_size and isinstance(patch_size, int)) or hasattr(backbone.model.config, "depths")
        self._stride = PATCH_STRIDE if has_stages else int(patch_size)
        rows, columns = (max(1, round(side / self._stride)) for side in size)
        self.grid = (rows, columns)
        if max(self.grid) > MAX_PATCHES_PER_SIDE:
            raise ConfigError(
                f"it takes at most {MAX_PATCHES_PER_SIDE * self._stride} pixels a side; lower data.image.size"
            )
        self._options = {"output_hidden_states": True}
        if not has_stages and "interpolate_pos_encoding" in signature(backbone.model.forward).parameters:
            self._options["interpolate_pos_encoding"] = True

    def forward(self, pixels: Tensor) -> tuple[Tensor, Tensor]:
        rows, columns = self.grid
        maps = self._all_maps(pixels)
        late = self._last_with(maps, rows)
        early = self._last_with(maps, 2 * rows) if maps[0].shape[2] > rows else len(maps) // 4
        return _resized(maps[late], (rows, columns)), _resized(maps[early], (2 * rows, 2 * columns))

    def cut_unused_stages(self, pixels: Tensor) -> None:
        if self.backbone.model.config.model_type in CUTTABLE_MODELS:
            encoder = self.backbone.model.encoder
            # The first map is that of the stem, and each stage adds one.
            encoder.stages = encoder.stages[: self._last_with(self._all_maps(pixels), self.grid[0])]

    def _all_maps(self, pixels: Tensor) -> list[Tensor]:
        rows, columns = self.grid
        # The patches must cover the whole photo, or the boxes would be out of place.
        pixels = _resized(pixels, (rows * self._stride, columns * self._stride))
        output = self.backbone.encode_images(pixels, **self._options)
        stages = output.get("reshaped_hidden_states") or output.get("hidden_states") or ()
        if maps := [stage for stage in stages if stage.dim() == 4]:
            return maps
        if stages and all(stage.dim() == 3 and stage.shape[1] >= rows * columns for stage in stages):
            return [token_map(tokens, rows, columns) for tokens in (*stages[:-1], output.last_hidden_state)]
        raise ConfigError(f"its outputs do not show where in a photo a feature lies; {OTHER_SOURCE}")

    @staticmethod
    def _last_with(maps: list[Tensor], rows: int) -> int:
        """Return the index of the last map that has at least this many rows."""
        return max((index for index, features in enumerate(maps) if features.shape[2] >= rows), default=0)


class _Features(nn.Module):  # type: ignore[misc]
    """Projects both maps to fewer features, and stacks the cells of each patch behind its coarse features."""

    def __init__(self, maps: _Maps, shape: tuple[int, ...]) -> None:
        super().__init__()
        self.maps = maps
        late, early = zip(*(maps(picture[None]) for picture in drawn_pictures(shape)), strict=True)
        self.coarse = principal_projection(torch.cat(late), min(COARSE_FEATURES, late[0].shape[1]))
        self.fine = principal_projection(torch.cat(early), FINE_FEATURES)

    def forward(self, pixels: Tensor) -> tuple[Tensor]:
        late, early = self.maps(pixels)
        coarse, fine = _scaled(self.coarse(late)), _scaled(self.fine(early))
        quarters = [fine[:, :, row::2, column::2] for row in (0, 1) for column in (0, 1)]
        return (torch.cat([coarse, *quarters], 1),)


def export_detector_base(
    description: BaseDescription, backbone: Backbone, shape: tuple[int, ...], precision: Literal["float32", "int8"]
) -> bytearray:
    """Return the file of a detector's base for photos of this shape. It may remove layers from `backbone`.

    Raises:
        ConfigError: The network does not take the shape or cannot be exported, or the export gives other features.
    """
    if description.preprocessing is None:
        raise ConfigError(f"it takes text, and a detector needs a model for photos; {OTHER_SOURCE}")
    maps = _Maps(backbone, shape[1:]).eval().requires_grad_(False)
    examples = random_images(shape)
    try:
        maps.cut_unused_stages(examples[:1])
        network = _Features(maps, shape).eval().requires_grad_(False)
    except (ValueError, RuntimeError, IndexError) as error:
        remedy = f"set data.image.size to {list(description.preprocessing.image.size)}"
        raise ConfigError(f"it does not take photos of shape {shape}; {remedy} ({str(error)[:200]})") from None
    with FlopCounterMode(display=False) as counter:
        (expected,) = network(examples)
    writer = write_graph(network, examples, (UNROUNDED,))
    # The graph does the rounding itself, so that a served model sees the features that its head was trained on.
    limits = [writer.constant("base/lowest", -127), writer.constant("base/highest", 127)]
    writer.node("Round", [writer.node("Clip", [UNROUNDED, *limits], "base/clipped")], PATCHES_OUTPUT)
    graph = checked_graph(writer, examples, {UNROUNDED: expected.numpy()}, precision)
    flops = counter.get_total_flops() // len(examples)
    patches = (expected.shape[1], *maps.grid)
    graph_description = GraphDescription(shape, precision, flops, patches, for_detector=True)
    return pack_frozen_base(replace(description, graph=graph_description), graph)


def _scaled(features: Tensor) -> Tensor:
    return nn.functional.normalize(features) * (FEATURE_SCALE * features.shape[1] ** 0.5)


def _resized(features: Tensor, size: tuple[int, int]) -> Tensor:
    return features if features.shape[2:] == size else nn.functional.interpolate(features, size, mode="bilinear")
