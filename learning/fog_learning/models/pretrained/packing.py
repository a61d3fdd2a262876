"""Pack a Hugging Face checkpoint into the single file that is sent to the nodes which fine-tune it.

That "base file" holds the pretrained weights, and a description of the architecture and of how inputs are prepared.
This runs on the machine that submits the job, and imports torch and transformers.

It also reproduces an image processor of `transformers` with Pillow alone, by comparing candidates on test images.

This is done once for a pretrained model, so that nodes can prepare its images from a few plain settings: how to resize
and crop, and the normalisation (pixels - shift) / divide.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final, get_args

import msgspec
import numpy as np
import torch
import transformers
from msgspec import UNSET, UnsetType
from msgspec.structs import replace
from PIL import Image
from safetensors.torch import load_file, save_file
from transformers.utils.constants import IMAGENET_DEFAULT_MEAN, IMAGENET_DEFAULT_STD

from fog_common.errors import ConfigError
from fog_common.wire.api.models import Provenance
from fog_common.wire.data.media import ImageInput, Resample
from fog_common.wire.serving.deployment import StoredFile
from fog_learning.data.images.pixels import fit_image
from fog_learning.models.forked_rng import forked_rng
from fog_learning.models.pretrained.base_file import (
    DESCRIPTION_TENSOR,
    BaseDescription,
    Preprocessing,
    base_cache,
    store_base,
)
from fog_learning.models.pretrained.hub import HubCheckpoint
from fog_learning.models.pretrained.network import Backbone, safe_config, takes_images, translate_transformers_errors

TOLERANCE: Final = 0.5
"""The accepted mean absolute difference between pixels, on a scale of 0 to 255."""


def infer_preprocessing(processor: Any) -> Preprocessing:
    """Return settings that match the processor. Raise `ConfigError` if it does more than resize, crop and normalise."""

    def run_processor(image: Image.Image) -> np.ndarray[Any, Any]:
        return np.asarray(processor(images=image, return_tensors="np")["pixel_values"][0], np.float64)

    # Plain colours reveal the normalisation and the order of the channels.
    black, white, red = (run_processor(Image.new("RGB", (64, 64), colour)) for colour in ("black", "white", "red"))
    divide = 255 / (white - black)[:, :1, :1]
    shift = -black[:, :1, :1] * divide
    bgr = bool(red[0, 0, 0] == black[0, 0, 0])  # red leaves the first channel dark only if that is blue
    # A landscape and a portrait image of noise reveal how it resizes and crops.
    noise = Image.frombytes("RGB", (48, 48), np.random.RandomState(0).bytes(48 * 48 * 3))
    test_cases = []
    for image in map(noise.resize, ((500, 375), (300, 451))):
        expected_pixels = run_processor(image) * divide + shift
        test_cases.append((image, expected_pixels[::-1] if bgr else expected_pixels))
    for candidate in _candidates(processor.to_dict(), black.shape[1], black.shape[2]):
        if all(
            pixels.shape == candidate.shape and np.abs(fit_image(image, candidate) - pixels).mean() < TOLERANCE
            for image, pixels in test_cases
        ):
            return Preprocessing(
                candidate, tuple(shift.round(3).ravel().tolist()), tuple(divide.round(3).ravel().tolist()), bgr
            )
    raise ConfigError(
        f"its {type(processor).__name__} does more than resize, crop and normalise an image; choose another model"
    )


def _candidates(settings: dict[str, Any], height: int, width: int) -> Iterator[ImageInput]:
    """Yield the ways of resizing and cropping to height x width that the processor's `settings` may mean."""
    size = settings.get("size") or {}
    resample = get_args(Resample)[int(settings.get("resample", 2))]  # by Pillow's numbers, where 2 is bilinear
    resized_height, resized_width = (size.get(key) or size.get("shortest_edge") or 0 for key in ("height", "width"))
    crop_fraction = settings.get("crop_pct") or 0.875  # the usual crop of 224 out of 256 pixels
    for resize in (
        None,
        (resized_height, resized_width),
        (int(resized_height / crop_fraction), int(resized_width / crop_fraction)),
    ):
        if resize is None or (resize[0] >= height and resize[1] >= width):
            yield ImageInput((height, width), 3, "crop", resample, resize)
            yield ImageInput((height, width), 3, "stretch", resample, resize)


VOCABULARY_FILES: Final = (
    "tokenizer.json",
    "vocab.txt",
    "vocab.json",
    "spiece.model",
    "sentencepiece.bpe.model",
    "spm.model",
    "tokenizer.model",
)
LOCAL_ONLY_OPTIONS: Final = {"local_files_only": True, "trust_remote_code": False}


def pack_base(checkpoint: HubCheckpoint, title: str, provenance: Provenance | UnsetType = UNSET) -> StoredFile:
    """Test the model, and store its base file in `base_cache`. The same arguments always give the same bytes.

    Raises:
        ConfigError: The model cannot be used. The message names it as `title`.
    """
    description, state, _ = open_checkpoint(checkpoint, title)
    description = replace(description, provenance=provenance)
    state[DESCRIPTION_TENSOR] = torch.frombuffer(
        bytearray(msgspec.json.encode(description, order="sorted")), dtype=torch.uint8
    )
    with translate_transformers_errors(f"the folder {base_cache().folder}"):
        return store_base(partial(save_file, state))


def open_checkpoint(checkpoint: HubCheckpoint, title: str) -> tuple[BaseDescription, dict[str, torch.Tensor], Backbone]:
    """Return a model's description, its tensors and the tested network. Raise ConfigError as `pack_base` does."""
    with translate_transformers_errors(title):
        is_image_model = takes_images(checkpoint.config)
        config = safe_config(checkpoint.config)  # without keys that could make transformers fetch or open files
    files = checkpoint.weight_files()
    with translate_transformers_errors(title):
        description = _describe_image_model(checkpoint) if is_image_model else _describe_text_model(checkpoint, config)
        state = {name: tensor for file in files for name, tensor in load_file(file).items()}
        shape = description.preprocessing.image.shape if description.preprocessing else (8,)  # or 8 token ids
        backbone = Backbone(description, state)
        return replace(description, width=_measure_feature_width(backbone, shape)), state, backbone


def _measure_feature_width(backbone: Backbone, shape: tuple[int, ...]) -> int:
    """Count the features that the pretrained encoder outputs for one example.

    Raise `ConfigError` if two runs differ, since nodes compute each example's features only once.
    """
    with torch.no_grad(), forked_rng(0):
        example = torch.randint(256, (1, *shape))  # serves as pixels or as token ids
        first, second = backbone(example), backbone(example)
    if not torch.allclose(first, second, atol=1e-4, equal_nan=True):
        raise ConfigError("its features are random, as those of a masked autoencoder are; choose another model")
    return int(first.shape[1])


def _describe_image_model(checkpoint: HubCheckpoint) -> BaseDescription:
    # `fetch_file` downloads a file if necessary, and returns None if the checkpoint does not have it.
    if not any(map(checkpoint.fetch_file, ("preprocessor_config.json", "processor_config.json"))):
        raise ConfigError("it has no preprocessor_config.json; save its image processor beside it")
    return BaseDescription(checkpoint.config, infer_preprocessing(_image_processor(checkpoint.folder)))


def _image_processor(folder: Path) -> Any:
    """Load the Pillow variant of the image processor.

    DINOv3's processor exists only for torchvision, but it takes the same steps as ViT's with other defaults.
    """
    settings, _ = transformers.ViTImageProcessorPil.get_image_processor_dict(folder, local_files_only=True)
    if str(settings.get("image_processor_type")).startswith("DINOv3ViTImageProcessor"):
        return transformers.ViTImageProcessorPil.from_dict(
            {"image_mean": IMAGENET_DEFAULT_MEAN, "image_std": IMAGENET_DEFAULT_STD} | settings
        )
    return transformers.AutoImageProcessor.from_pretrained(folder, backend="pil", **LOCAL_ONLY_OPTIONS)


def _describe_text_model(checkpoint: HubCheckpoint, config: Any) -> BaseDescription:
    if not (vocabulary := next(filter(checkpoint.fetch_file, VOCABULARY_FILES), "")):
        raise ConfigError("it has no tokenizer.json; save its tokenizer beside it")
    tokenizer_files = ["tokenizer_config.json"]
    if vocabulary != "tokenizer.json":
        tokenizer_files += ["special_tokens_map.json", "merges.txt", "added_tokens.json"]
    for name in tokenizer_files:
        checkpoint.fetch_file(name)
    tokenizer = transformers.AutoTokenizer.from_pretrained(checkpoint.folder, config=config, **LOCAL_ONLY_OPTIONS)
    if not hasattr(tokenizer, "backend_tokenizer"):
        raise ConfigError("its tokenizer does not run on the package tokenizers; choose a model with a tokenizer.json")
    if len(tokenizer) > config.vocab_size:
        raise ConfigError(
            f"its tokenizer has {len(tokenizer)} tokens, but the model only {config.vocab_size}; "
            "save its own tokenizer beside it"
        )
    return BaseDescription(checkpoint.config, tokenizer=tokenizer.backend_tokenizer.to_str())
