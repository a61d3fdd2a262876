"""Build the torch modules with which a node fine-tunes a pretrained `transformers` model.

Only locally installed code is run.
"""

from __future__ import annotations

import mmap
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib.util import find_spec
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from fog_common.errors import ConfigError, FogError
from fog_common.wire import tensors
from fog_common.wire.data.media import PADDING_TOKEN
from fog_learning.job.pretrained import Pretrained
from fog_learning.models.custom_checks import DTYPES
from fog_learning.models.forked_rng import forked_rng
from fog_learning.models.pretrained.base_file import BaseDescription, find_base, read_description

FEATURE_NORM: Final = 8.0
"""Every example's features are scaled to this L2 norm, so that one learning rate suits all bases."""
OPTIONAL_TENSORS: Final = ("mask_token", "num_batches_tracked")
"""Tensors that a checkpoint may lack."""


class _PlainMetaTensors(TorchFunctionMode):
    """transformers builds a model on the meta device, where these two functions would import 35 MB of sympy."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is torch.empty_like and args[0].is_meta and kwargs.keys() == {"device"}:
            return args[0].new_empty(args[0].shape, **kwargs)
        is_idle = func is torch.randn and str(kwargs.get("device")) == "meta" and "generator" not in kwargs
        return (torch.empty if is_idle else func)(*args, **kwargs)


class Backbone(nn.Module):
    """The pretrained encoder, built from the checkpoint's tensors in `state`.

    It maps pixels from 0 to 255 of shape (B, 3, H, W), or token ids of shape (B, T), to features of shape (B, width).
    The input may have any dtype.
    """

    shift: Tensor
    divide: Tensor
    """An image model's input is (pixels - shift) / divide, for each channel."""

    def __init__(self, description: BaseDescription, state: Mapping[str, Tensor]) -> None:
        super().__init__()
        from transformers import MODEL_MAPPING

        config = safe_config(description.config)
        self._preprocessing = description.preprocessing
        # With the seed, tensors that the checkpoint lacks get the same values on every node.
        with forked_rng(0), _PlainMetaTensors():
            model, report = MODEL_MAPPING[type(config)].from_pretrained(
                None,
                config=config,
                state_dict=dict(state),
                dtype=torch.float32,
                output_loading_info=True,
                use_kernels=False,
            )
        missing = sorted(name for name in report["missing_keys"] if not name.endswith(OPTIONAL_TENSORS))
        if missing_required := [name for name in missing if not name.startswith("pooler.")]:
            raise ConfigError(
                f"its weights lack {len(missing_required)} tensors of its config.json, such as {missing_required[0]}; "
                "save the whole model"
            )
        if missing or self._preprocessing is None:  # the pooler has no weights, or is unused because this is text
            model.pooler = None
        self.model = getattr(model, "vision_model", model)
        if self._preprocessing is not None:
            for name in ("shift", "divide"):
                self.register_buffer(
                    name, torch.tensor(getattr(self._preprocessing, name)).reshape(-1, 1, 1), persistent=False
                )
        self.eval()

    def forward(self, x: Tensor) -> Tensor:
        if self._preprocessing is None:
            return FEATURE_NORM * nn.functional.normalize(self._text_features(x.long()))
        return self.pool(self.encode_images(x))

    def feature_width(self, shape: tuple[int, ...]) -> int:
        """Run a dummy example of this shape, and count its features. 5 serves as a pixel and as a token id."""
        with torch.no_grad():
            return int(self(torch.full((1, *shape), 5)).shape[1])

    def encode_images(self, pixels: Tensor, **options: Any) -> Any:
        """Return all outputs of an image model. `options` are arguments of the model of transformers."""
        if self._preprocessing is not None and self._preprocessing.bgr:
            pixels = pixels.flip(1)
        return self.model(pixel_values=(pixels - self.shift) / self.divide, return_dict=True, **options)

    @staticmethod
    def pool(output: Any) -> Tensor:
        """Return an image's features: the pooled output, or else the class token or the mean of the last map."""
        if (pooled := output.get("pooler_output")) is None:
            hidden_state = output.last_hidden_state
            pooled = hidden_state[:, 0] if hidden_state.dim() == 3 else hidden_state.mean((2, 3))
        return FEATURE_NORM * nn.functional.normalize(pooled.flatten(1))

    def _text_features(self, ids: Tensor) -> Tensor:
        """Return the mean of the hidden states over the tokens. Padding is marked by a negative id."""
        if not torch.compiler.is_compiling():  # an exported graph has a fixed length
            longest_text = int((ids > PADDING_TOKEN).sum(1).max())
            ids = ids[:, : max(1, longest_text)]
        mask = (ids > PADDING_TOKEN).long()
        clamped_ids = ids.clamp(0, self.model.config.vocab_size - 1)
        hidden_state = self.model(input_ids=clamped_ids, attention_mask=mask, return_dict=True).last_hidden_state
        return (hidden_state * mask[..., None]).sum(1) / mask.sum(1, keepdim=True).clamp(min=1)


class PretrainedNetwork(nn.Module):
    """A backbone with a new linear head. `section.train` says what is trained: "head", "lora" or "all".

    Its `state_dict` holds only the trained tensors, so the frozen ones (`left_out`) are neither sent nor stored. The
    constructor raises `ConfigError` if the base cannot be used.
    """

    def __init__(self, section: Pretrained, files: Mapping[str, str], classes: int) -> None:
        super().__init__()
        self._frozen = section.train != "all"
        self.backbone = load_backbone(section, files).requires_grad_(not self._frozen)
        self.head = nn.Sequential(OrderedDict(linear=nn.Linear(section.pinned.width, classes)))
        if section.train == "lora":
            _add_adapters(self.backbone.model, section.lora_rank)
        trainable = {name for name, tensor in self.named_parameters(remove_duplicate=False) if tensor.requires_grad}
        self.left_out = frozenset(self.state_dict().keys() - trainable if self._frozen else ())
        self.register_state_dict_post_hook(_drop_frozen_keys)
        self.register_load_state_dict_post_hook(_allow_missing_frozen_keys)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.backbone(x))

    def train(self, mode: bool = True) -> PretrainedNetwork:
        """Set the mode. A frozen base stays in evaluation mode, so it keeps its statistics and has no dropout."""
        super().train(mode)
        self.backbone.train(mode and not self._frozen)
        return self

    def merge_adapters(self) -> None:
        """Fold the LoRA adapters into the base's weights to make them free at inference. Training cannot continue."""
        for name, layer in list(self.named_modules()):
            if isinstance(layer, _Adapted):
                self.set_submodule(name, layer.merged())


def _drop_frozen_keys(network: PretrainedNetwork, state: dict[str, Tensor], prefix: str, metadata: Any) -> None:
    for name in network.left_out:
        state.pop(prefix + name, None)


def _allow_missing_frozen_keys(network: PretrainedNetwork, keys: Any) -> None:
    # If the network is part of a larger module, its keys have a prefix, which the names in `left_out` lack.
    keys.missing_keys[:] = [
        name for name in keys.missing_keys if name[name.find("backbone.") :] not in network.left_out
    ]


class _Adapted(nn.Module):
    """A layer with a LoRA adapter. The names and the random draws are those of peft, which stored models have."""

    def __init__(self, layer: Any, rank: int) -> None:
        super().__init__()
        down: nn.Linear | nn.Conv2d
        up: nn.Linear | nn.Conv2d
        self._is_transposed = not isinstance(layer, nn.Linear | nn.Conv2d)  # as the Conv1D of transformers is
        outputs, inputs = (layer.weight.T if self._is_transposed else layer.weight).shape[:2]
        if isinstance(layer, nn.Conv2d):
            geometry = {key: getattr(layer, key) for key in ("kernel_size", "stride", "padding", "dilation")}
            down = nn.Conv2d(inputs, rank, **geometry, padding_mode=layer.padding_mode, bias=False)
            up = nn.Conv2d(rank, outputs, 1, bias=False)
        else:
            down, up = nn.Linear(inputs, rank, bias=False), nn.Linear(rank, outputs, bias=False)
        down.reset_parameters()
        nn.init.zeros_(up.weight)
        self.base_layer = layer
        self.lora_A, self.lora_B = nn.ModuleDict({"default": down}), nn.ModuleDict({"default": up})

    weight = property(lambda self: self.base_layer.weight)
    bias = property(lambda self: self.base_layer.bias)

    def forward(self, x: Tensor) -> Tensor:
        return self.base_layer(x) + self.lora_B["default"](self.lora_A["default"](x))

    def merged(self) -> Any:
        down, up = (part.get_parameter("default.weight").detach().flatten(1) for part in (self.lora_A, self.lora_B))
        self.weight.data += (up @ down).T if self._is_transposed else (up @ down).view_as(self.weight)
        return self.base_layer


def _add_adapters(model: nn.Module, rank: int) -> None:
    """Add LoRA adapters to every linear layer or, if there is none, to every ungrouped convolution."""
    from transformers.pytorch_utils import Conv1D

    targets = [name for name, layer in model.named_modules() if type(layer) in (nn.Linear, Conv1D)]
    if not targets:
        targets = [name for name, layer in model.named_modules() if type(layer) is nn.Conv2d and layer.groups == 1]
    for name in targets:
        model.set_submodule(name, _Adapted(model.get_submodule(name), rank).eval())


def load_backbone(section: Pretrained, files: Mapping[str, str]) -> Backbone:
    """Build the backbone in evaluation mode from the mapped base file, whose tensors take memory once they are used.

    `files` maps model names to the paths of weight files. Raise `ConfigError` if the base is missing or unusable.
    """
    file = find_base(section, files)
    description = read_description(file, section.source)
    with translate_transformers_errors(section.source), file.open("rb") as stream:
        # The loader of safetensors would touch every tensor, which makes a seventh of the file resident.
        stored = tensors.unpack(memoryview(mmap.mmap(stream.fileno(), 0, access=mmap.ACCESS_COPY)))
        state = {
            each.name: torch.frombuffer(each.buffer, dtype=DTYPES[each.dtype]).view(each.shape)
            for each in stored
            if len(each.buffer)
        }
        return Backbone(description, state)


def check_backbone(backbone: Backbone, section: Pretrained) -> Backbone:
    """Test the backbone on one example, and return it."""
    with translate_transformers_errors(section.source):
        try:
            width = backbone.feature_width(section.raw_shape)
        except (ValueError, RuntimeError, IndexError) as error:
            remedy = "remove data.image.size" if section.pinned.image else "lower model.max_tokens"
            raise ConfigError(
                f"it does not take examples of shape {section.raw_shape}; {remedy} ({str(error)[:200]})"
            ) from None
        if width != section.pinned.width:
            raise ConfigError(f"it gives {width} features here, but {section.pinned.width} where it was packed")
    return backbone


def takes_images(config: Mapping[str, Any]) -> bool:
    """Return True for an image model and False for a text model.

    Raises:
        ConfigError: The architecture is not an image or text encoder that is built into transformers.
    """
    from transformers.models.auto import modeling_auto as known
    from transformers.models.auto.configuration_auto import CONFIG_MAPPING

    model_type = str(config.get("model_type", ""))
    if model_type.startswith("timm") or "pretrained_cfg" in config:
        raise ConfigError("it is a model of the library timm; choose one of transformers, such as microsoft/resnet-50")
    if config.get("auto_map"):
        raise ConfigError(
            "it comes with code of its own (auto_map in config.json), which is never run; "
            "choose a model that transformers has built in"
        )
    if config.get("quantization_config"):
        raise ConfigError("its weights are quantised; choose the original model")
    if model_type in known.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES:
        return True
    main_input = ""
    if model_type in known.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES:
        main_input = "input_ids"
    # A model that is composed of others might download them.
    elif model_type in known.MODEL_MAPPING_NAMES and not CONFIG_MAPPING[model_type].sub_configs:
        main_input = str(known.MODEL_MAPPING[CONFIG_MAPPING[model_type]].main_input_name)
    if main_input not in ("pixel_values", "input_ids") or config.get("is_encoder_decoder"):
        raise ConfigError(
            f"its architecture {model_type[:60]!r} is no image or text encoder that transformers has built in; "
            "choose another model"
        )
    return main_input == "pixel_values"


def safe_config(config: Mapping[str, Any]) -> Any:
    """Build the configuration without the keys that could make transformers fetch or open files, such as kernels."""
    from transformers import AutoConfig

    def strip_unsafe_keys(value: Any) -> Any:
        if not isinstance(value, dict):
            return value
        unsafe_key_parts = (
            "implementation",
            "backbone",
            "auto_map",
            "quantization",
            "transformers_weights",
            "use_kernels",
            "kernel_config",
        )
        return {
            key: strip_unsafe_keys(item)
            for key, item in value.items()
            if not key.startswith("_") and not any(word in key for word in unsafe_key_parts)
        }

    takes_images(config)  # raises ConfigError for an unsupported architecture
    return AutoConfig.for_model(**strip_unsafe_keys({**config, "use_cache": False}))


@contextmanager
def translate_transformers_errors(title: str) -> Iterator[None]:
    """Silence transformers, and turn its exceptions into a `ConfigError` that names the model as `title`."""
    if find_spec("transformers") is None:
        raise ConfigError("a pretrained model needs transformers here: pip install 'foglearn[models]'")
    from transformers.utils import logging

    level = logging.get_verbosity()
    had_progress_bars = logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    except Exception as error:
        if type(error) in (FogError, MemoryError):
            raise
        if isinstance(error, ConfigError):
            reason = str(error)
        else:
            reason = f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"
        raise ConfigError(f"{title} cannot be used: {reason}") from None
    finally:
        logging.set_verbosity(level)
        if had_progress_bars:
            logging.enable_progress_bar()
