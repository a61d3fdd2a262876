"""Checks that a user's `nn.Module` can be trained across nodes, which send and average its tensors. Imports torch.

The error messages have no subject, because the caller puts "model NAME" in front of them.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from fog_common.errors import ConfigError
from fog_learning.models.call_interception import tensors_in
from fog_learning.models.layers import Shape


def prepare_custom_module(module: nn.Module, input_shape: Shape) -> None:
    """Initialise lazy layers, cast the inputs to integers if an embedding needs that, and unwrap the output.

    Raises:
        ConfigError: The module cannot be trained across several nodes.
    """
    if not isinstance(module, torch.jit.ScriptModule):
        module.register_forward_hook(_unwrap_scores)
    if _first_lazy_tensor(module) or any(
        isinstance(layer, nn.Embedding | nn.EmbeddingBag) for layer in module.modules()
    ):
        with torch.no_grad():
            _run_first_forward(module.eval(), input_shape)
        module.train()
        if lazy_name := _first_lazy_tensor(module):
            raise ConfigError(f"has a lazy {lazy_name} that forward does not use; remove it")
    for name, value in module.state_dict().items():
        if name.endswith("_extra_state"):
            raise ConfigError(
                "has get_extra_state, which cannot be averaged; keep that state in buffers, or leave it out"
            )
        if value.is_complex():
            raise ConfigError(
                f"has a complex {name}, which cannot be trained here; keep its real and imaginary parts as two tensors"
            )
        if value.dtype not in DTYPES.values():
            raise ConfigError(
                f"has {name} as {value.dtype}, which cannot be sent; allowed: {', '.join(map(str, DTYPES.values()))}"
            )
    if not any(parameter.requires_grad for parameter in module.parameters()):
        has_parameters = any(True for _ in module.parameters())
        reason = "all its parameters are frozen (requires_grad is False)" if has_parameters else "it has no parameters"
        raise ConfigError(f"has nothing to train: {reason}")


def takes_integer_inputs(module: nn.Module) -> bool:
    """Whether the module takes integers only, such as token ids."""
    return any(hook is _cast_inputs_to_long for hook in module._forward_pre_hooks.values())


def _run_first_forward(module: nn.Module, input_shape: Shape) -> None:
    """Run the module on two all-zero examples. If it accepts only integers, install a hook that casts future inputs.

    Raise `ConfigError` if it accepts neither floats nor integers.
    """
    try:
        module(torch.zeros(2, *input_shape))
    except Exception as error:  # a user's module may raise any exception
        hook = module.register_forward_pre_hook(_cast_inputs_to_long)
        try:
            module(torch.zeros(2, *input_shape))
        except Exception:
            hook.remove()
            raise ConfigError(f"does not take examples of shape {tuple(input_shape)}: {error}") from None


def _cast_inputs_to_long(module: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    return tuple(tensor.long() for tensor in inputs)


def _unwrap_scores(module: nn.Module, inputs: object, output: object) -> object:
    """Take the field `logits`, or the only tensor of an output such as `(scores, None)`."""
    tensors = tensors_in(getattr(output, "logits", output))
    return tensors[0] if len(tensors) == 1 else output


def _first_lazy_tensor(module: nn.Module) -> str:
    """Return the name of a tensor that has no shape yet, or an empty string if there is none."""
    return next((name for name, tensor in (*module.named_parameters(), *module.named_buffers()) if is_lazy(tensor)), "")


DTYPES: dict[str, torch.dtype] = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U64": torch.uint64,
    "U32": torch.uint32,
    "U16": torch.uint16,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}
"""The dtypes that can be sent between nodes, by their names in the safetensors format."""
