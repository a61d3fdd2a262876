"""Validates the job file's section `data.image`, for data sets that are folders of images."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.features.feature import Conflict, Feature, has_setting
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import JobFile


def _trains_a_model(job: JobFile) -> bool:
    """Whether the job has a model to train. `model.registry` instead names a finished one, as for serving."""
    return bool(job.model) and "registry" not in job.model


def with_input_shape(job: JobFile) -> JobFile:
    """Check `data.image.size` against the model, and derive the input shape from it if the server has no data.

    The server has none with `data.local`, where each node has its own images. No shape is derived if `data.views` gives
    the nodes different inputs.
    """
    data = job.data
    image = data.image
    if image is UNSET or image.height_and_width is None or not _trains_a_model(job) or is_pretrained(job.model):
        return job
    configured_shape = job.model.get("input_shape")
    if isinstance(configured_shape, list | tuple) and tuple(configured_shape[1:]) != image.height_and_width:
        raise ConfigError(
            f"data.image.size: {list(image.height_and_width)}, but model.input_shape is {list(configured_shape)}; "
            "remove one of the two"
        )
    if configured_shape is None and data.local and not data.views:
        return replace(job, model=job.model | {"input_shape": [3, *image.height_and_width]})
    return job


AUGMENTATION: Final = Feature(
    "data.image.augment",
    "Image augmentation",
    when=lambda job: has_setting(job, "data.image.augment") and _trains_a_model(job),
    error_template="{feature}: this does not work with {key}, whose {reason}; remove the key",
    # These keys give each node its own version of the examples, let examples arrive over time, and allow sending them
    # to other nodes.
    rules=tuple(
        Conflict(key, "examples are fixed before they are trained on")
        for key in ("data.views", "data.arrive", "privacy.share_samples")
    ),
)
