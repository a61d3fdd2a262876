"""The layers of the built-in models as plain data, so that their shapes and costs are known without torch.

Shapes have no batch axis. They are (features,), (channels, length) or (channels, height, width). Each layer has three
methods, which take its input shape:
- `output` returns the output shape, or raises `ConfigError` if the input does not fit.
- `parameters` maps parameter names to their shapes.
- `flops` counts the forward pass of one example.

FLOPs follow torch's FlopCounterMode. A multiply-add counts as two, and only convolutions and linear layers count.
Biases, activations, pooling and normalisation are free, because they are bound by memory and not by arithmetic.
"""

from __future__ import annotations

from math import prod

from msgspec import Struct

from fog_common.errors import ConfigError
from fog_learning.models.spectral_layout import MIN_LENGTH, spectral_width

Shape = tuple[int, ...]


class _Layer(Struct, frozen=True):
    """The defaults of a layer: it has no parameters, and its work does not count."""

    def parameters(self, shape: Shape) -> dict[str, Shape]:
        return {}

    def flops(self, shape: Shape) -> int:
        return 0


class Linear(_Layer, frozen=True, tag="linear"):
    name: str
    features: int
    init: str = "fan_in"
    """The initialisation. `fan_in` draws from U(±1/√fan_in), as PyTorch does. `he` draws from U(±√(6/fan_in)) with a
    zero bias, which suits deep stacks of ReLU layers.
    """

    def output(self, shape: Shape) -> Shape:
        if len(shape) != 1:
            raise ConfigError(f"a linear layer needs a flat input, not shape {shape}")
        return (self.features,)

    def parameters(self, shape: Shape) -> dict[str, Shape]:
        return {"weight": (self.features, shape[0]), "bias": (self.features,)}

    def flops(self, shape: Shape) -> int:
        return 2 * shape[0] * self.features


class Conv(_Layer, frozen=True, tag="conv"):
    """Convolution over the length of a signal, or with a square kernel over an image."""

    name: str
    channels: int
    kernel: int
    stride: int = 1
    padding: int = 0
    init: str = "fan_in"

    def output(self, shape: Shape) -> Shape:
        description = f"a {self.kernel}x{self.kernel} convolution"
        return (self.channels, *_window_output_shape(shape, self.kernel, self.stride, self.padding, description))

    def parameters(self, shape: Shape) -> dict[str, Shape]:
        kernel_shape = (self.kernel,) * (len(shape) - 1)
        return {"weight": (self.channels, shape[0], *kernel_shape), "bias": (self.channels,)}

    def flops(self, shape: Shape) -> int:
        return 2 * shape[0] * self.kernel ** (len(shape) - 1) * prod(self.output(shape))


class MaxPool(_Layer, frozen=True, tag="max_pool"):
    name: str
    kernel: int

    def output(self, shape: Shape) -> Shape:
        return (
            shape[0],
            *_window_output_shape(shape, self.kernel, self.kernel, 0, f"{self.kernel}x{self.kernel} pooling"),
        )


class GroupNorm(_Layer, frozen=True, tag="group_norm"):
    """Group normalisation. Unlike BatchNorm it works per example, so averaging and splitting batches stay exact."""

    name: str
    groups: int

    def output(self, shape: Shape) -> Shape:
        if shape[0] % self.groups:
            raise ConfigError(f"{shape[0]} channels cannot be divided into {self.groups} groups")
        return shape

    def parameters(self, shape: Shape) -> dict[str, Shape]:
        return {"weight": (shape[0],), "bias": (shape[0],)}


class Relu(_Layer, frozen=True, tag="relu"):
    name: str = "relu"

    def output(self, shape: Shape) -> Shape:
        return shape


class Flatten(_Layer, frozen=True, tag="flatten"):
    name: str = "flatten"

    def output(self, shape: Shape) -> Shape:
        return (prod(shape),)


class Spectral(_Layer, frozen=True, tag="spectral"):
    """Fixed features of a signal, as `spectral.py` defines them."""

    name: str = "spectral"

    def output(self, shape: Shape) -> Shape:
        if len(shape) != 2 or shape[1] < MIN_LENGTH:
            raise ConfigError(
                f"spectral features need sounds or windows (data.windows) of at least {MIN_LENGTH} rows, "
                f"not examples of shape {shape}"
            )
        return (spectral_width(*shape),)

    def flops(self, shape: Shape) -> int:
        return 5 * prod(shape) * shape[1].bit_length()  # those of a fast Fourier transform


class NearestCentre(_Layer, frozen=True, tag="nearest_centre"):
    """The mean squared difference to the nearest centre, for a flat input or for each position of an image."""

    name: str
    centres: int

    def output(self, shape: Shape) -> Shape:
        return (prod(shape[1:]),)

    def parameters(self, shape: Shape) -> dict[str, Shape]:
        return {"weight": (self.centres, shape[0])}

    def flops(self, shape: Shape) -> int:
        return 2 * self.centres * prod(shape)


class BoxHead(_Layer, frozen=True, tag="box_head"):
    """The head of a detector, as `detector.py` describes it. It gives a box and the class scores for each cell."""

    name: str
    classes: int
    fine_features: int
    patch_channels: int
    cell_channels: int
    dilations: tuple[int, ...]

    def output(self, shape: Shape) -> Shape:
        if len(shape) != 3 or shape[0] <= 4 * self.fine_features:
            raise ConfigError(f"a detector needs the features of a base that was made for it, not shape {shape}")
        return (4 + self.classes, 4 * prod(shape[1:]))

    def parameters(self, shape: Shape) -> dict[str, Shape]:
        shapes: dict[str, Shape] = {}
        for name, kernel in (self._patch_kernels(shape) | self._cell_kernels()).items():
            shapes |= {f"{name}.weight": kernel, f"{name}.bias": kernel[:1]}
        return shapes

    def flops(self, shape: Shape) -> int:
        for_patch = sum(map(prod, self._patch_kernels(shape).values()))
        for_cell = sum(map(prod, self._cell_kernels().values()))
        return 2 * prod(shape[1:]) * (for_patch + 4 * for_cell)

    def _patch_kernels(self, shape: Shape) -> dict[str, Shape]:
        channels = self.patch_channels
        return {
            "coarse": (channels, shape[0] - 4 * self.fine_features, 1, 1),
            **{f"context{index}": (channels, channels, 3, 3) for index in range(len(self.dilations))},
            "spread": (self.cell_channels, channels, 1, 1),
        }

    def _cell_kernels(self) -> dict[str, Shape]:
        channels = self.cell_channels
        return {
            "fine": (channels, self.fine_features, 1, 1),
            "mix": (channels, channels, 3, 3),
            "output": (4 + self.classes, channels, 1, 1),
        }


Layer = Linear | Conv | MaxPool | GroupNorm | Relu | Flatten | Spectral | NearestCentre | BoxHead


def _window_output_shape(shape: Shape, kernel: int, stride: int, padding: int, layer_description: str) -> Shape:
    if len(shape) == 2:
        if shape[1] + 2 * padding < kernel:
            description_1d = layer_description.replace(f"{kernel}x{kernel}", f"{kernel}-wide")
            raise ConfigError(f"{description_1d} does not fit into a signal of length {shape[1]}")
    elif len(shape) != 3:
        raise ConfigError(
            f"{layer_description} needs images (channels, height, width) or signals (channels, "
            f"length), not shape {shape}"
        )
    elif min(shape[1:]) + 2 * padding < kernel:
        raise ConfigError(f"{layer_description} does not fit into {shape[1]}x{shape[2]} pixels")
    return tuple((size + 2 * padding - kernel) // stride + 1 for size in shape[1:])
