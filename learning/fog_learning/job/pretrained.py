"""The section `model` of a job file that fine-tunes a pretrained model, which is called its base.

When the job is submitted, the base is fetched and pinned: the section then records the exact file in the coordinator's
model registry.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.wire.data.media import ImageInput, TokenCount
from fog_common.wire.serving.deployment import StoredFile
from fog_common.wire.types import StrictStruct
from fog_learning.job.model_traits import PRETRAINED, traits_of

MAX_PATCHES_PER_SIDE: Final = 64
PatchCount = Annotated[int, Meta(ge=1, le=MAX_PATCHES_PER_SIDE)]
POOLED_OUTPUT, PATCHES_OUTPUT = "base/pooled", "base/patches"
"""The tensors of a frozen base's graph that hold the features of an example, and those of each of its patches."""


FRONT_OUTPUT: Final = "base/cut"
"""The tensor of a frozen front's graph that crosses the cut."""


class PinnedFront(Struct, frozen=True):
    """The blocks before the cut of a job with a frozen front, as an ONNX graph in a file like that of a frozen base."""

    file: StoredFile
    cut: int | str | tuple[int | str, ...]
    """The job's `method.cut`, for which it was exported."""
    source: str = ""
    """Its `NAME:N` in the registry. It is empty in a job that is only planned."""


class PinnedBase(Struct, frozen=True):
    """The exact pretrained model that a submitted job uses."""

    file: StoredFile
    """The file with the base's weights, configuration and preprocessing."""
    width: Annotated[int, Meta(ge=1, le=1 << 16)]
    """The number of features that the base computes for an example."""
    image: ImageInput | None = None
    """How an image becomes the base's input. A text model has none."""
    grid: tuple[PatchCount, PatchCount] | UnsetType = UNSET
    """The rows and columns of patches, if the base computes `width` features for each patch of an image."""
    for_detector: bool | UnsetType = UNSET
    """The features are those that the model `detector` reads, which are whole numbers that fit into a byte."""
    front: PinnedFront | UnsetType = UNSET
    """What the nodes with data run instead of the base, if the job has a frozen front."""

    @property
    def feature_shape(self) -> tuple[int, ...]:
        return (self.width, *(self.grid or ()))

    @property
    def output_name(self) -> str:
        """The tensor of a frozen base's graph that holds these features."""
        return PATCHES_OUTPUT if self.grid else POOLED_OUTPUT


def pinned_or_refuse(source: str, base: PinnedBase | None) -> PinnedBase:
    """Return the base that was fixed when the job was submitted. Raise ConfigError before that."""
    if base is None:
        raise ConfigError(
            f"model.source: {source} is only fetched when a job with it is submitted, planned or simulated"
        )
    return base


class Pretrained(StrictStruct):
    source: Annotated[str, Meta(min_length=1, max_length=255)]
    """The model to start from: a name on the Hugging Face Hub such as `facebook/dinov2-small`, a folder that
    `save_pretrained` wrote, relative to the job file, or `NAME:N` of a base that is in the registry already.
    """
    train: Literal["head", "lora", "all"] = "head"
    """What is trained and sent. `head` is a new linear layer on the frozen base, `lora` adds low-rank adapters to that,
    and `all` is every weight.
    """
    lora_rank: Annotated[int, Meta(ge=1, le=256)] = 8
    """With `train: lora`, the rank of the adapters."""
    max_tokens: TokenCount = 128
    """For a text model, the number of tokens that it reads at a time. A longer text is divided."""
    base: PinnedBase | None = None
    """Do not set this yourself. When the job is submitted, it records what `source` refers to."""

    @property
    def pinned(self) -> PinnedBase:
        """The base model that was fixed when the job was submitted. It raises ConfigError before that."""
        return pinned_or_refuse(self.source, self.base)

    @property
    def raw_shape(self) -> tuple[int, ...]:
        """The shape of one example's pixels or token ids."""
        return self.pinned.image.shape if self.pinned.image else (self.max_tokens,)

    @property
    def in_registry(self) -> bool:
        """Whether `source` has the form `NAME:N`, a version in the model registry."""
        return ":" in self.source and "/" not in self.source


def is_pretrained(model: Mapping[str, Any]) -> bool:
    """Whether the model has a pretrained base, either to fine-tune or to compute features."""
    return model.get("name") == PRETRAINED or (is_numpy_model(model) and bool(model.get("source")))


def is_numpy_model(model: Mapping[str, Any]) -> bool:
    return not traits_of(model.get("name")).needs_torch


def pretrained_of(model: Mapping[str, Any]) -> Pretrained | None:
    """Parse a `model` section that names a pretrained model, and return None for any other.

    If the section has a `card` (the stored description of a trained model), the model in that is read instead. A
    malformed section raises ConfigError.
    """
    card = model.get("card") or {}
    model = card.get("model", model)
    if not is_pretrained(model):
        return None
    return config.convert(
        {key: model[key] for key in Pretrained.__struct_fields__ if key in model}, Pretrained, key="model"
    )


def may_export_front(method: Mapping[str, Any], model: Mapping[str, Any]) -> bool:
    """Whether a job with these sections has a front that is only the first blocks of its base, and stays so."""
    is_frozen = method.get("name") == "fcddt" and method.get("backward") == "frozen_front"
    return is_frozen and method.get("cut") != "auto" and model.get("name") == PRETRAINED and "weights" not in model


def front_of(model: Mapping[str, Any]) -> Pretrained | None:
    """Return the pinned front of a job's model, as if it were the base. Return None if it has none."""
    section = pretrained_of(model) if model.get("name") == PRETRAINED else None
    if section is None or section.base is None or not (front := section.base.front):
        return None
    return replace(section, source=front.source, base=replace(section.base, file=front.file, front=UNSET))


def frozen_base_of(model: Mapping[str, Any]) -> Pretrained | None:
    """Return what `pretrained_of` does for a model whose base is an ONNX graph, and None for any other."""
    card = model.get("card") or {}
    return pretrained_of(model) if is_numpy_model(card.get("model", model)) else None
