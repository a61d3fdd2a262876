"""The job file's key `data.views`, in which several sources see different features of the same examples, as in vertical
federated learning.

A source is a node with data, and its view is what it sees. `data.local` means that each node reads its own files. This
module does not import numpy.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Literal, TypeVar

from msgspec import Meta
from msgspec.structs import replace

from fog_common.ids import Id
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.types import StrictStruct

Transform = Literal["none", "gaussian_blur", "random_erasure", "horizontal_flip", "vertical_flip", "random_crop"]

T = TypeVar("T")


class View(StrictStruct):
    """What one source sees of each example: first its channels are taken, then the transform is applied."""

    transform: Transform = "none"
    """What the source sees of an image, after `channels` is applied. `none` leaves the example unchanged, and is the
    only choice for data other than images. `gaussian_blur` blurs it with a standard deviation of 1 pixel.
    `random_erasure` sets a rectangle of 2 to 33 % of the area to 0. `horizontal_flip` and `vertical_flip` mirror it.
    `random_crop` takes 80 % of its height and width and stretches that to the full size.
    """
    channels: list[Annotated[int, Meta(ge=0)]] = []
    """The channels or columns that the source sees, in this order and counted from 0. An empty list means all of them.
    """
    node: Id | None = None
    """With `data.local`, the node that has this source. If it is left out, any node can take the view."""
    data: Id | None = None
    """With `data.local`, the data set that this source reads. If it is left out, the source reads `data.name`."""
    model: dict[str, Any] = {}
    """A separate model for this source, written like the job's `model`. The source runs all of its blocks (groups of
    layers) except the last. If it is left out, the source runs the first blocks of the job's model.
    """

    @property
    def uses_job_defaults(self) -> bool:
        """Whether the source uses the job's data set and the job's model."""
        return self.data is None and not self.model

    def shape(self, full_shape: tuple[int, ...]) -> tuple[int, ...]:
        """Return the shape of an example as the source sees it, given its shape in the data set."""
        return (len(self.channels) or full_shape[0], *full_shape[1:])

    def select_channels(self, values: Sequence[T]) -> tuple[T, ...]:
        """Pick the view's channels from `values`, which has one entry per channel, or a single one for all."""
        if self.channels and len(values) > 1:
            return tuple(values[channel] for channel in self.channels)
        return tuple(values)

    def inputs(self, full_inputs: Inputs) -> Inputs:
        """Return the description of the model's input (shape, scaling and feature names) as the source sees it."""
        # Each channel is scaled as (value - shift) / divide.
        shift = self.select_channels(full_inputs.shift)
        divide = self.select_channels(full_inputs.divide)
        features = self.select_channels(full_inputs.features)
        return replace(full_inputs, shape=self.shape(full_inputs.shape), shift=shift, divide=divide, features=features)

    def mismatch_reason(self, full_shape: tuple[int, ...]) -> str | None:
        """Return why the view cannot be applied to examples of this shape, or None if it can."""
        if self.channels and max(self.channels) >= full_shape[0]:
            return (
                f"channel {max(self.channels)}, but its examples have shape {list(full_shape)}, "
                f"so the last channel or column is {full_shape[0] - 1}"
            )
        if self.transform != "none" and len(full_shape) != 3:
            return (
                f"{self.transform}, which needs images (channels, height, width), "
                f"but its examples have shape {list(full_shape)}"
            )
        return None


FULL_VIEW = View()
"""Examples as the data set has them."""


def describe_shape_mismatch(views: dict[str, View], full_shape: tuple[int, ...] | None) -> str | None:
    """Describe how the views differ in shape, as in 'a: 3, b: 6 channels or columns'.

    Return None if they do not differ, or if that depends on the data set and `full_shape` is unknown.
    """
    counts = {name: len(view.channels) or (full_shape[0] if full_shape else 0) for name, view in views.items()}
    if len({count for count in counts.values() if count}) < 2:
        return None
    return ", ".join(f"{name}: {count or 'all'}" for name, count in counts.items()) + " channels or columns"
