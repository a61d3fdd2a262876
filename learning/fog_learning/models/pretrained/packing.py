"""Make the file of a base from a checkpoint, on the operator's machine. Imports torch and transformers."""

from __future__ import annotations

import tempfile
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
from fog_learning.models.pretrained.base_file import DESCRIPTION, Description, base_cache, identify
from fog_learning.models.pretrained.hub import Checkpoint
from fog_learning.models.pretrained.network import Backbone, reported, safe_config, takes_images
from fog_learning.models.pretrained.preprocessing import preprocessing_of

VOCABULARIES: Final = ("tokenizer.json", "vocab.txt", "vocab.json", "spiece.model", "sentencepiece.bpe.model", "spm.model", "tokenizer.model")
LOCAL: Final = {"local_files_only": True, "trust_remote_code": False}


def pack(checkpoint: Checkpoint, title: str, provenance: Provenance | UnsetType = UNSET) -> StoredFile:
    """Try the model, and put its base into `base_cache`. The same arguments give the same bytes. title: names it in errors. ConfigError."""
    with reported(title):
        images, config = takes_images(checkpoint.config), safe_config(checkpoint.config)
    files = checkpoint.weights()
    with reported(title):
        description = _of_images(checkpoint) if images else _of_texts(checkpoint, config)
        state = {name: tensor for file in files for name, tensor in load_file(file).items()}
        shape = description.preprocessing.image.shape if description.preprocessing else (8,)
        description = replace(description, width=_tried_width(Backbone(description, state), shape), provenance=provenance)
    state[DESCRIPTION] = torch.frombuffer(bytearray(msgspec.json.encode(description, order="sorted")), dtype=torch.uint8)
    cache = base_cache()
    with reported(f"the folder {cache.folder}"):
        cache.folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache.folder) as scratch:
            save_file(state, draft := Path(scratch, "base"))
            draft.replace(cache.path((stored := identify(draft)).digest))
    return stored


def _tried_width(backbone: Backbone, shape: tuple[int, ...]) -> int:
    """Count the features of an example. ConfigError if a second run gives others, since nodes compute each example's features only once."""
    with torch.no_grad(), torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        example = torch.randint(256, (1, *shape))
        first, second = backbone(example), backbone(example)
    if not torch.allclose(first, second, atol=1e-4, equal_nan=True):
        raise ConfigError("its features are random, as those of a masked autoencoder are; choose another model")
    return int(first.shape[1])


def _of_images(checkpoint: Checkpoint) -> Description:
    if not any(map(checkpoint.file, ("preprocessor_config.json", "processor_config.json"))):
        raise ConfigError("it has no preprocessor_config.json; save its image processor beside it")
    return Description(checkpoint.config, preprocessing_of(_image_processor(checkpoint.folder)))


def _image_processor(folder: Path) -> Any:
    """Load the processor's variant for Pillow. DINOv3's exists only for torchvision, but takes the same steps as ViT's, with other defaults."""
    settings, _ = transformers.ViTImageProcessorPil.get_image_processor_dict(folder, local_files_only=True)
    if str(settings.get("image_processor_type")).startswith("DINOv3ViTImageProcessor"):
        return transformers.ViTImageProcessorPil.from_dict({"image_mean": IMAGENET_DEFAULT_MEAN, "image_std": IMAGENET_DEFAULT_STD} | settings)
    return transformers.AutoImageProcessor.from_pretrained(folder, backend="pil", **LOCAL)


def _of_texts(checkpoint: Checkpoint, config: Any) -> Description:
    if not (vocabulary := next(filter(checkpoint.file, VOCABULARIES), "")):
        raise ConfigError("it has no tokenizer.json; save its tokenizer beside it")
    older = () if vocabulary == "tokenizer.json" else ("special_tokens_map.json", "merges.txt", "added_tokens.json")
    for name in ("tokenizer_config.json", *older):
        checkpoint.file(name)
    tokenizer = transformers.AutoTokenizer.from_pretrained(checkpoint.folder, config=config, **LOCAL)
    if not hasattr(tokenizer, "backend_tokenizer"):
        raise ConfigError("its tokenizer does not run on the package tokenizers; choose a model with a tokenizer.json")
    if len(tokenizer) > config.vocab_size:
        raise ConfigError(f"its tokenizer has {len(tokenizer)} tokens, but the model only {config.vocab_size}; save its own tokenizer beside it")
    return Description(checkpoint.config, tokenizer=tokenizer.backend_tokenizer.to_str())
