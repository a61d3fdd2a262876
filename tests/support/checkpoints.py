"""Writes tiny Hugging Face checkpoints with random weights, for tests of pretrained models that download nothing.

Tests also run this file by its path in other environments, so it may need only foglearn's extra `models`.
"""

from __future__ import annotations

import json
from pathlib import Path

WORDS = {"fault": ["leak", "noise", "smoke", "crack"], "fine": ["clean", "quiet", "steady", "dry"]}
"""The words of each text class. They make up the vocabulary of the BERT checkpoint."""


def checkpoint(folder: Path, kind: str, layers: int = 1, **save_options) -> Path:
    """Write a checkpoint into `folder`, and return the folder.

    Args:
        kind: `vit`, `resnet` or `bert`, which come with an output head, as most models on the hub do. Or `dinov3` or
            `vit_mae`, for which transformers has no classifier class.
    """
    import torch
    import transformers as t

    torch.manual_seed(0)
    small = {
        "hidden_size": 16,
        "num_hidden_layers": layers,
        "num_attention_heads": 2,
        "intermediate_size": 32,
        "initializer_range": 0.2,
    }
    if kind == "bert":
        vocabulary = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", ",", *WORDS["fault"], *WORDS["fine"]]
        config = t.BertConfig(vocab_size=len(vocabulary), max_position_embeddings=128, **small)
        t.BertForMaskedLM(config).save_pretrained(folder, **save_options)
        t.BertTokenizer(vocab={word: index for index, word in enumerate(vocabulary)}).save_pretrained(folder)
        return folder
    if kind == "vit":
        model = t.ViTForImageClassification(t.ViTConfig(image_size=32, patch_size=8, **small))
        processor = {"image_processor_type": "ViTImageProcessor", "size": 32}
    elif kind == "dinov3":
        model = t.DINOv3ViTModel(t.DINOv3ViTConfig(image_size=32, patch_size=8, num_register_tokens=2, **small))
        processor = {
            "image_processor_type": "DINOv3ViTImageProcessorFast",
            "size": {"height": 32, "width": 32},
            "default_to_square": True,
        }
    elif kind == "vit_mae":
        model = t.ViTMAEModel(t.ViTMAEConfig(image_size=32, patch_size=8, **small))
        processor = {"image_processor_type": "ViTImageProcessor", "size": 32}
    else:
        model = t.ResNetForImageClassification(
            t.ResNetConfig(embedding_size=8, hidden_sizes=[16], depths=[layers], layer_type="basic")
        )
        processor = {
            "feature_extractor_type": "ConvNextFeatureExtractor",
            "size": 28,
            "image_mean": [0.4, 0.5, 0.6],
            "image_std": [0.2, 0.3, 0.4],
        }
    model.save_pretrained(folder, **save_options)
    (folder / "preprocessor_config.json").write_text(json.dumps(processor))
    return folder
