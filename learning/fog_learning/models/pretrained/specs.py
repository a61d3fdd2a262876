"""Describe a fine-tuned pretrained model as a `ModelSpec`, an architecture as plain data. Does not import torch.

The model is a pretrained network, the base, with a new linear head, and it has two specs. A job with `train: head`
trains only a linear model, whose inputs are the features of the base. All other jobs, and any model that is loaded or
exported, use the full network, which takes pixels or token ids. The head's tensors have the same names in both.

The `model` section's `pinned.width` is the number of features that the base produces.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from fog_learning.job.model_traits import PRETRAINED
from fog_learning.job.pretrained import Pretrained
from fog_learning.models.layers import Flatten, Linear, Shape
from fog_learning.models.spec import Block, ModelSpec


def trained_spec(section: Pretrained, input_shape: Shape, classes: int) -> ModelSpec:
    """Return the spec of what a job trains. `input_shape` is ignored, because the base decides it."""
    if section.train != "head":
        return full_network_spec(section, classes)
    return ModelSpec(
        PRETRAINED, (section.pinned.width,), classes, (Block("head", (Flatten(), Linear("linear", classes))),)
    )


def full_network_spec(section: Pretrained, classes: int) -> ModelSpec:
    """Return the spec of base and head together. It lists no blocks, but names the `factory` that builds it."""
    return ModelSpec(
        PRETRAINED, section.raw_shape, classes, factory=PRETRAINED, arguments={"section": section, "files": {}}
    )


def is_full_pretrained_network(spec: ModelSpec) -> bool:
    """Whether `full_network_spec` made this spec.

    A user's module that is `shipped` to the nodes from the model registry may have the same factory name.
    """
    return spec.factory == PRETRAINED and spec.shipped is None


def with_weight_files(spec: ModelSpec, files: Mapping[str, str]) -> ModelSpec:
    """Return the spec of a full network with the weight `files` in which to look for its base, or any other as is."""
    return replace(spec, arguments=spec.arguments | {"files": files}) if is_full_pretrained_network(spec) else spec
