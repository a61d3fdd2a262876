"""Pack a Hugging Face checkpoint into the single file that is sent to the nodes which fine-tune it.

That "base file" holds the pretrained weights, and a description of the architecture and of how inputs are prepared.
This runs on the machine that submits the job, and imports torch and transformers.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
import torch
import transformers
from msgspec import UNSET, UnsetType
from msgspec.structs import replace
from safetensors.torch import load_file, save_file
from transformers.utils.constants import IMAGENET_DEFAULT_MEAN, IMAGENET_DEFAULT_STD

from fog_common.errors import ConfigError
from fog_common.wire.api.models import Provenance
from fog_common.wire.serving.deployment import StoredFile
from fog_learning.models.pretrained.base_file import DESCRIPTION_TENSOR, BaseDescription, base_cache, store_base
from fog_learning.models.pretrained.hub import HubCheckpoint
from fog_learning.models.pretrained.network import Backbone, safe_config, takes_images, translate_transformers_errors
from fog_learning.models.pretrained.preprocessing import infer_preprocessing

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
    with torch.no_grad(), torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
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
