"""The section `model` of a job that learns to find objects in photos, with a small head on a frozen base.

The docstrings of the fields are shown to users in the reference.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal

from msgspec import Meta

from fog_common.wire.types import StrictStruct
from fog_learning.job.model_traits import DETECTOR
from fog_learning.job.pretrained import PinnedBase

DEFAULT_SOURCE: Final = "microsoft/resnet-50"
DEFAULT_SIZE: Final = (320, 320)
"""The height and width to which photos are stretched, unless the job sets `data.image.size`."""
TRAIN_DEFAULTS: Final = {"rounds": 15, "batch_size": 2, "lr": 0.005, "local_epochs": 1.0}
"""The keys of the section `train` that a detector reads, and what they are if the job leaves them out."""


class DetectorParameters(StrictStruct):
    source: Annotated[str, Meta(min_length=1, max_length=255)] = DEFAULT_SOURCE
    """The pretrained model that computes the features of the photos. It is written as for the model `pretrained`, and
    the nodes run it with ONNX Runtime.
    """
    precision: Literal["float32", "int8"] = "float32"
    """The type of the pretrained model's weights. `int8` makes its file about a third as large."""
    base: PinnedBase | None = None
    """Do not set this yourself. When the job is submitted, it records what `source` refers to."""


def is_detector(model: Mapping[str, Any]) -> bool:
    return model.get("name") == DETECTOR
