"""The built-in models that a job file can name.

Each is a function from its settings in the job file (`parameters`), the input shape and the class count to a
`ModelSpec`.
"""

from __future__ import annotations

from math import prod
from typing import Any, Literal

from fog_common.errors import ConfigError
from fog_common.wire.types import MAX_ITEMS, StrictStruct
from fog_learning.models.layers import Conv, Flatten, GroupNorm, Layer, Linear, MaxPool, Relu, Shape
from fog_learning.models.spec import Block, ModelSpec


class NoParameters(StrictStruct):
    pass


class MlpParameters(StrictStruct):
    hidden: tuple[int, ...] = (64,)
    """The width of each hidden layer. An empty list gives a linear model, such as logistic regression."""

    def __post_init__(self) -> None:
        _check_positive("model.hidden", *self.hidden)


def _hidden_blocks(prefix: str, widths: tuple[int, ...]) -> list[Block]:
    return [Block(f"{prefix}{i}", (Linear("linear", units), Relu())) for i, units in enumerate(widths, 1)]


def mlp(parameters: Any, input_shape: Shape, classes: int) -> ModelSpec:
    """Describe a fully connected model, with the blocks fc1 .. fcN (linear and ReLU) and head."""
    first, *rest = *_hidden_blocks("fc", parameters.hidden), Block("head", (Linear("linear", classes),))
    return ModelSpec("mlp", input_shape, classes, (Block(first.name, (Flatten(), *first.layers)), *rest))


class AutoencoderParameters(StrictStruct):
    hidden: tuple[int, ...] = (32,)
    """The width of each hidden layer of the encoder. The decoder has the same ones in reverse order. An empty list
    gives a linear model.
    """
    bottleneck: int | None = None
    """How many numbers the encoder makes of an example. It must be fewer than an example has, or the model could copy
    anomalies too. If it is left out, it is a third of that, but at least 1 and at most 8.
    """

    def __post_init__(self) -> None:
        _check_positive("model.hidden", *self.hidden)
        _check_positive("model.bottleneck", 1 if self.bottleneck is None else self.bottleneck)


def autoencoder(parameters: Any, input_shape: Shape, classes: int) -> ModelSpec:
    """Describe a fully connected autoencoder, with the blocks enc1 .. encN, code, dec1 .. decN and head."""
    values = prod(input_shape)
    width = parameters.bottleneck or max(1, min(8, values // 3))
    if values == 1:
        raise ConfigError(
            "model autoencoder needs examples of at least 2 values; give it more columns, or windows (data.windows)"
        )
    if width >= values:
        raise ConfigError(
            f"model.bottleneck must be less than the {values} values of an example, "
            f"or the model can copy anomalies too; got {width}"
        )
    encoder = _hidden_blocks("enc", parameters.hidden)
    decoder = _hidden_blocks("dec", parameters.hidden[::-1])
    code, head = Block("code", (Linear("linear", width),)), Block("head", (Linear("linear", values),))
    blocks = [*encoder, code, *decoder, head]
    first, *rest = blocks
    return ModelSpec("autoencoder", input_shape, values, (Block(first.name, (Flatten(), *first.layers)), *rest))


class CnnParameters(StrictStruct):
    channels: tuple[int, int] = (16, 32)
    """The numbers of output channels of the two convolutions."""
    kernel: int = 3
    """The kernel size of both convolutions. It must be odd."""
    hidden: int = 64
    """The width of the fully connected hidden layer."""

    def __post_init__(self) -> None:
        _check_positive("model.channels", *self.channels)
        _check_positive("model.hidden", self.hidden)
        if self.kernel < 1 or self.kernel % 2 == 0:
            raise ConfigError(
                f"model.kernel must be odd and at least 1 (the size of the image is kept), got {self.kernel}"
            )


def cnn(parameters: Any, input_shape: Shape, classes: int) -> ModelSpec:
    """Describe a CNN of two convolutions with pooling and two linear layers, with the blocks c1, c2, f1 and head.

    It needs images of at least 4x4 pixels, or signals of at least 4 values.
    """
    conv = [
        Block(
            f"c{i}",
            (Conv("conv", width, parameters.kernel, padding=parameters.kernel // 2), Relu(), MaxPool("pool", 2)),
        )
        for i, width in enumerate(parameters.channels, 1)
    ]
    f1 = Block("f1", (Flatten(), Linear("linear", parameters.hidden), Relu()))
    return ModelSpec("cnn", input_shape, classes, (*conv, f1, Block("head", (Linear("linear", classes),))))


def lenet5(parameters: Any, input_shape: Shape, classes: int) -> ModelSpec:
    """Describe LeNet-5 (LeCun et al. 1998) with ReLU and max pooling, with the blocks c1, c2, f1, f2 and head.

    Images under 32x32 are padded by 2, as MNIST was in the paper.
    """
    padding = 2 if len(input_shape) == 3 and min(input_shape[1:]) < 32 else 0
    return ModelSpec(
        "lenet5",
        input_shape,
        classes,
        (
            Block("c1", (Conv("conv", 6, 5, padding=padding), Relu(), MaxPool("pool", 2))),
            Block("c2", (Conv("conv", 16, 5), Relu(), MaxPool("pool", 2))),
            Block("f1", (Flatten(), Linear("linear", 120), Relu())),
            Block("f2", (Linear("linear", 84), Relu())),
            Block("head", (Linear("linear", classes),)),
        ),
    )


class LeafParameters(StrictStruct):
    hidden: int = 2048
    """The width of the fully connected hidden layer."""
    channels: tuple[int, int] = (32, 64)
    """The numbers of output channels of the two convolutions."""

    def __post_init__(self) -> None:
        _check_positive("model.channels", *self.channels)
        _check_positive("model.hidden", self.hidden)


def leaf_cnn(parameters: Any, input_shape: Shape, classes: int) -> ModelSpec:
    """Describe the CNN that the LEAF benchmark uses for FEMNIST (Caldas et al. 2018).

    Its two 5x5 convolutions with pooling and its two linear layers are the blocks c1, c2, f1 and f2.
    """
    first, second = parameters.channels
    return ModelSpec(
        "leaf_cnn",
        input_shape,
        classes,
        (
            Block("c1", (Conv("conv", first, 5, padding=2), Relu(), MaxPool("pool", 2))),
            Block("c2", (Conv("conv", second, 5, padding=2), Relu(), MaxPool("pool", 2))),
            Block("f1", (Flatten(), Linear("linear", parameters.hidden), Relu())),
            Block("f2", (Linear("linear", classes),)),
        ),
    )


def alexnet(parameters: Any, input_shape: Shape, classes: int) -> ModelSpec:
    """Describe a narrower AlexNet (Krizhevsky et al. 2012) for 96x96 images.

    Its five convolutions and three linear layers are the blocks c1 .. c5, f1, f2 and head. As in the original, the
    activations at the first cut points are larger than the image, and those from c5 on are much smaller.
    """
    return ModelSpec(
        "alexnet",
        input_shape,
        classes,
        (
            Block("c1", (Conv("conv", 64, 7, stride=2, padding=3, init="he"), Relu(), MaxPool("pool", 2))),
            Block("c2", (Conv("conv", 96, 5, padding=2, init="he"), Relu(), MaxPool("pool", 2))),
            Block("c3", (Conv("conv", 192, 3, padding=1, init="he"), Relu())),
            Block("c4", (Conv("conv", 128, 3, padding=1, init="he"), Relu(), MaxPool("pool", 2))),
            Block("c5", (Conv("conv", 128, 3, padding=1, init="he"), Relu(), MaxPool("pool", 2))),
            Block("f1", (Flatten(), Linear("linear", 1024, init="he"), Relu())),
            Block("f2", (Linear("linear", 512, init="he"), Relu())),
            Block("head", (Linear("linear", classes),)),
        ),
    )


class VggParameters(StrictStruct):
    norm: Literal["group", "none"] = "group"
    """`group` adds GroupNorm with 32 groups after each convolution, and `none` adds no normalisation. BatchNorm is not
    offered, because its statistics depend on how a batch is divided between nodes, so neither averaging nor splitting
    would be exact.
    """


def vgg16(parameters: Any, input_shape: Shape, classes: int) -> ModelSpec:
    """Describe VGG-16 (Simonyan and Zisserman 2015) for 32x32 images, with linear layers of 512 units, not 4096.

    The blocks are c1_1, c1_2, c2_1 .. c5_3, f1, f2 and head. The last convolution of each group includes its pooling.
    The weights use He initialisation.
    """
    blocks = []
    for group, (width, count) in enumerate(((64, 2), (128, 2), (256, 3), (512, 3), (512, 3)), 1):
        for i in range(1, count + 1):
            layers: list[Layer] = [Conv("conv", width, 3, padding=1, init="he")]
            if parameters.norm == "group":
                layers.append(GroupNorm("norm", 32))
            layers.append(Relu())
            if i == count:
                layers.append(MaxPool("pool", 2))
            blocks.append(Block(f"c{group}_{i}", tuple(layers)))
    blocks.append(Block("f1", (Flatten(), Linear("linear", 512, init="he"), Relu())))
    blocks.append(Block("f2", (Linear("linear", 512, init="he"), Relu())))
    blocks.append(Block("head", (Linear("linear", classes),)))
    return ModelSpec("vgg16", input_shape, classes, tuple(blocks))


def _check_positive(key: str, *values: int) -> None:
    if len(values) > MAX_ITEMS:  # the coordinator walks through all layers for each request about the job
        raise ConfigError(f"{key} may list at most {MAX_ITEMS} layers, got {len(values)}")
    for value in values:
        if value < 1:
            raise ConfigError(f"{key} must be at least 1, got {value}")
