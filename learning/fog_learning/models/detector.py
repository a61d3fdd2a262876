"""The architecture of the model `detector`: a small convolutional head on the features of a frozen base.

The base gives a grid of patches. Each has coarse features from a late layer, and then fine features from an early layer
for each of its four quarters, which are called cells. The head looks at the surroundings of each patch through dilated
convolutions, adds the result to the fine features, and proposes one box for each cell. `detection/head.py` computes it.
"""

from __future__ import annotations

from typing import Final

from fog_learning.job.detector import DetectorParameters
from fog_learning.job.model_traits import DETECTOR
from fog_learning.job.pretrained import pinned_or_refuse
from fog_learning.models.layers import BoxHead, Shape
from fog_learning.models.spec import Block, ModelSpec

COARSE_FEATURES: Final = 512
"""The most coarse features of a patch. A wider layer is projected to this many."""
FINE_FEATURES: Final = 64
"""The fine features of a cell."""
FEATURE_SCALE: Final = 24.0
"""The base multiplies features of unit variance by this and rounds them, so that each is stored in one byte."""
MAX_LOG_DISTANCE: Final = 6.0
"""Bounds the output for the distance from a cell to an edge of its box, far beyond the size of any grid."""
DETECTOR_MAX_OVERLAP: Final = 0.4
"""Of two boxes of one class whose intersection over union is larger, only the better one is kept."""
WEIGHT_PREFIX: Final = "head.boxes."


def detector_spec(parameters: DetectorParameters, input_shape: Shape, classes: int) -> ModelSpec:
    """Describe the head, whose input is the base's features whatever `input_shape` the photos have."""
    base = pinned_or_refuse(parameters.source, parameters.base)
    return head_spec(base.feature_shape, classes)


def head_spec(feature_shape: Shape, classes: int) -> ModelSpec:
    layer = BoxHead("boxes", classes, FINE_FEATURES, patch_channels=48, cell_channels=32, dilations=(1, 3, 6))
    return ModelSpec(DETECTOR, feature_shape, classes, (Block("head", (layer,)),))


def head_layer(spec: ModelSpec) -> BoxHead:
    (layer,) = spec.blocks[0].layers
    assert isinstance(layer, BoxHead)
    return layer
