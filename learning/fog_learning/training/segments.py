"""Training one segment of a model in split learning: forward and backward pass, optimiser step, and activations.

Split learning cuts it into segments that run on different nodes, which exchange activations and their gradients at each
cut. The functions here are shared by the split-learning methods.

The backward pass first computes the gradient of the input, for which the previous segment waits. The gradient of the
weights is computed while the first is being sent, without repeating any work. A custom module (a user's own code, which
has a `spec.factory`) is not taken apart into layers, so both of its gradients are computed at once.

A custom module's statistics, such as the running means of BatchNorm, travel with its weights. A forward pass changes
copies of them, and the new values take the place of their gradients, so a step that is abandoned leaves no trace.

In shapes, B is the batch size and Z the shape of an example at the cut. In gradients, l is the loss, w the weights and
z the segment's input.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from math import isfinite, prod
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.functional import conv2d, linear

from fog_common.errors import OpError
from fog_learning.compression.codecs.activations import decode_rows, pack_for_cut
from fog_learning.core.costs.cut_codecs import CutCodec, coded_row_bytes, cut_codec_name
from fog_learning.core.costs.segments import rows_per_evaluation
from fog_learning.core.torch_weights import Weights
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.optimizers import STEP_COUNT_KEY, optimizer_step, prepare_optimizer_state


@dataclass(slots=True)
class ForwardGraph:
    """A forward pass whose backward is still to come. Never leaves the process."""

    output: Tensor
    parameters: dict[str, Tensor]
    layers: list[tuple[Tensor, dict[str, Tensor]]] = field(default_factory=list)
    """The (output, parameters) of each layer with weights. It is empty for a custom module."""
    inputs_by_slot: dict[int, Tensor] = field(default_factory=dict)
    """The inputs (B, Z) whose gradients are sent back, by slot (the number of the data-holding node that sent them)."""


@dataclass(slots=True)
class WeightGradients:
    """The part of a backward pass that computes dl/dw, which may be deferred. Never leaves the process."""

    computed: Weights = field(default_factory=Weights)
    pending: list[tuple[Tensor, dict[str, Tensor], Tensor]] = field(default_factory=list)
    """(output, parameters, dl/doutput) of the layers that are still to do."""

    def compute(self) -> Weights:
        """Return dl/dw by parameter name, and free the graph. Call it once, before the weights change."""
        gradients, self.computed = self.computed, Weights()
        while self.pending:
            output, parameters, gradient = self.pending.pop()
            gradients.update(
                _name_gradients(parameters, _compute_gradients(output, list(parameters.values()), gradient))
            )
        return gradients


def forward(backend: TensorBackend, module: nn.Module, parameters: dict[str, Tensor], value: Any) -> ForwardGraph:
    """Run the module on `value` with these parameters, and keep what the backward pass needs."""
    if backend.models.spec.factory:
        return ForwardGraph(functional_call(module, parameters, (value,)), parameters)
    outputs = []
    # In channels-last format, torch 2.13 crashes in a GroupNorm's backward pass that is asked for the weights alone.
    allow_channels_last = not any(isinstance(layer, nn.GroupNorm) for layer, _ in layers_of(module))
    for layer, names in layers_of(module):
        layer_parameters = {local_name: parameters[name] for local_name, name in names.items() if name in parameters}
        if isinstance(layer, nn.Conv2d):
            value = _convolve(layer, value, allow_channels_last, **layer_parameters)
        elif isinstance(layer, nn.Linear):
            value = linear(value, **layer_parameters)
        else:
            value = functional_call(layer, layer_parameters, (value,)) if layer_parameters else layer(value)
        if layer_parameters:
            by_model_name = {names[local_name]: parameter for local_name, parameter in layer_parameters.items()}
            outputs.append((value, by_model_name))
    return ForwardGraph(value, parameters, outputs)


def backward(
    graph: ForwardGraph, output: Tensor, gradient: Tensor | None = None, defer_weight_gradients: bool = True
) -> tuple[dict[int, Tensor], WeightGradients]:
    """Run the backward pass of a segment.

    Args:
        output: The loss, or the graph's output.
        gradient: The gradient of `output`, unless that is the loss.
        defer_weight_gradients: Whether dl/dw is computed only when it is asked for.

    Returns:
        dl/dz of each input by slot, and dl/dw. A parameter that the forward pass did not use has a gradient of 0.
    """
    inputs = list(graph.inputs_by_slot.values())
    input_count = len(inputs)
    if defer_weight_gradients and inputs and graph.layers:
        gradients = _compute_gradients(output, [*inputs, *(value for value, _ in graph.layers)], gradient, retain=True)
        weight_gradients = WeightGradients(
            pending=[
                (*layer, output_gradient)
                for layer, output_gradient in zip(graph.layers, gradients[input_count:], strict=True)
            ]
        )
    else:
        trained = {name: tensor for name, tensor in graph.parameters.items() if tensor.requires_grad}
        gradients = _compute_gradients(output, [*inputs, *trained.values()], gradient)
        weight_gradients = WeightGradients(_name_gradients(trained, gradients[input_count:]))
        weight_gradients.computed.update(new_statistics(graph))
    graph.layers = []  # free the layers now, because the process may hold a used graph until the next step
    return dict(zip(graph.inputs_by_slot, gradients[:input_count], strict=True)), weight_gradients


def accumulate_gradients(graph: ForwardGraph, output: Tensor, gradient: Tensor | None = None) -> dict[int, Tensor]:
    """Like `backward`, but add dl/dw to the `grad` of each parameter, which needs no second copy of it."""
    if output.requires_grad:
        _scalar(output, gradient).backward()
    return {slot: torch.zeros_like(z) if z.grad is None else z.grad for slot, z in graph.inputs_by_slot.items()}


def new_statistics(graph: ForwardGraph) -> Weights:
    return Weights({name: tensor.cpu() for name, tensor in graph.parameters.items() if not tensor.requires_grad})


_layer_cache: WeakKeyDictionary[nn.Module, list[tuple[nn.Module, dict[str, str]]]] = WeakKeyDictionary()


def layers_of(module: nn.Module) -> list[tuple[nn.Module, dict[str, str]]]:
    """Return the layers of a built-in model in the order in which they run.

    Each comes with a map from its parameters' names in the layer to their names in the model. Max pooling is moved
    before its ReLU: values and gradients stay the same, and the ReLU sees fewer values.
    """
    if module not in _layer_cache:
        layers = _layer_cache[module] = _flatten_layers(module, "")
        for index in range(len(layers) - 1):
            (layer, _), (next_layer, _) = layers[index : index + 2]
            if isinstance(layer, nn.ReLU) and isinstance(next_layer, nn.MaxPool2d):
                layers[index], layers[index + 1] = layers[index + 1], layers[index]
    return _layer_cache[module]


def _flatten_layers(module: nn.Module, prefix: str) -> list[tuple[nn.Module, dict[str, str]]]:
    if isinstance(module, nn.Sequential):
        return [
            layer for name, child in module.named_children() for layer in _flatten_layers(child, f"{prefix}{name}.")
        ]
    return [(module, {name: prefix + name for name, _ in module.named_parameters()})]


def _convolve(layer: nn.Conv2d, x: Tensor, allow_channels_last: bool, weight: Tensor, bias: Tensor) -> Tensor:
    """Convolve, in the channels-last memory format where that is faster.

    A CPU convolves and pools float32 faster that way, unless the weights to reorder are larger than the input.
    """
    use_channels_last = allow_channels_last and x.is_cpu and x.dtype == torch.float32 and x.numel() > weight.numel()
    memory_format = torch.channels_last if use_channels_last else torch.contiguous_format
    return conv2d(
        x.to(memory_format=memory_format), weight.to(memory_format=memory_format), bias, layer.stride, layer.padding
    )


class _InjectGradient(torch.autograd.Function):
    """A scalar whose gradient with respect to `output` is `gradient`.

    It replaces torch's `grad_outputs`, which imports sympy just to compare two shapes.
    """

    @staticmethod
    def forward(context: Any, output: Tensor, gradient: Tensor) -> Tensor:
        context.gradient = gradient
        return output.new_zeros(())

    @staticmethod
    def backward(context: Any, *_: Tensor) -> tuple[Tensor, None]:
        return context.gradient, None


def _compute_gradients(
    output: Tensor, inputs: list[Tensor], gradient: Tensor | None, retain: bool = False
) -> Sequence[Tensor]:
    return torch.autograd.grad(_scalar(output, gradient), inputs, retain_graph=retain, materialize_grads=True)


def _scalar(output: Tensor, gradient: Tensor | None) -> Tensor:
    if gradient is None:
        return output
    if gradient.stride() != output.stride():  # mixed memory formats take torch's slow paths
        gradient = torch.empty_like(output).copy_(gradient)
    scalar: Tensor = _InjectGradient.apply(output, gradient)
    return scalar


def _name_gradients(parameters: dict[str, Tensor], gradients: Sequence[Tensor]) -> Weights:
    """Return the gradients by parameter name.

    They are made contiguous, as optimiser state from a checkpoint is, so that a step has the same rounding errors
    before and after a restore.
    """
    return Weights({name: gradient.cpu().contiguous() for name, gradient in zip(parameters, gradients, strict=True)})


MAX_CODED_VALUES: Final = 1 << 28
"""The limit on encoded values in one message: half of what the largest message could hold as float32."""


def pack_activations(name: str, values: Tensor, wire: CutCodec) -> dict[str, Tensor]:
    """Encode `values` (B, Z) with the codec `wire`, as the tensors to send. `pack_for_cut` describes them."""
    values = values.detach()
    if wire == "float32":
        return {name: values}
    # torch converts to float16 several times faster than numpy.
    arrays = pack_for_cut(name, values.numpy(force=True), wire, lambda rows: torch.from_numpy(rows).half().numpy())
    return {key: torch.from_numpy(array) for key, array in arrays.items()}


def unpack_activations(
    name: str, tensors: dict[str, Tensor], backend: TensorBackend, wire: CutCodec, aligned: bool = True
) -> Tensor:
    """Decode the result of `pack_activations` into the job's dtype, on the backend's device.

    A caller that copies the result anyway can pass `aligned=False` to skip aligning it in memory. Raise OpError for
    encoded rows that do not fit the codec or their shape.
    """
    coded = tensors.get(f"{name}.coded")
    tensor = tensors[name] if coded is None else _decode_activations(coded, tensors[name].shape[1:], wire)
    tensor = tensor.to(backend.device, backend.dtype)
    scale = tensors.get(f"{name}.scale")
    if scale is None:
        return _ensure_aligned(tensor) if aligned else tensor
    return (tensor.reshape(len(scale), -1) * scale.to(backend.device, backend.dtype)[:, None]).reshape(tensor.shape)


def _decode_activations(coded: Tensor, shape: tuple[int, ...], wire: CutCodec) -> Tensor:
    size = prod(shape)
    is_within_limit = coded.dim() == 2 and 0 < len(coded) * size <= MAX_CODED_VALUES
    if (
        isinstance(wire, str)
        or not is_within_limit
        or coded.dtype != torch.uint8
        or coded.shape[1] != coded_row_bytes(wire.scheme, size)
    ):
        raise OpError(
            f"compressed rows {tuple(coded.shape)} were received for the shape {tuple(shape)}, "
            f"which do not fit method.wire: {cut_codec_name(wire)}"
        )
    return torch.from_numpy(decode_rows(coded.numpy(), size, wire.scheme)).reshape(len(coded), *shape)


def _ensure_aligned(tensor: Tensor) -> Tensor:
    """Return the tensor, or a copy of it, at an address that is a multiple of 64 bytes, as torch's own tensors are.

    Received and restored tensors can lie anywhere, and MKL then sums in another order. With the copy, training that has
    moved to another process continues with the same losses.
    """
    return tensor if tensor.data_ptr() % 64 == 0 else tensor.clone()


def leaf_parameters(
    backend: TensorBackend, module: nn.Module, weights: Weights, grad: bool = True, skipped_names: Collection[str] = ()
) -> dict[str, Tensor]:
    """Take a module's trained parameters from `weights`, as leaves of a new graph that no other forward pass shares.

    Those in `skipped_names` are left out. Raise OpError if another one is missing or has the wrong shape.
    """
    parameters = {}
    for name, parameter in trained_parameters(backend, module).items():
        if name in skipped_names:
            continue
        if name not in weights or weights[name].shape != parameter.shape:
            actual_shape = tuple(weights[name].shape) if name in weights else "nothing"
            raise OpError(
                f"weights {name!r}: {actual_shape} was received, but the model needs {tuple(parameter.shape)}"
            )
        if isinstance(parameter, nn.Parameter):
            parameters[name] = _ensure_aligned(weights[name].to(backend.device)).detach().requires_grad_(grad)
        else:
            parameters[name] = weights[name].to(backend.device, parameter.dtype, copy=True)
    return parameters


def trained_parameters(backend: TensorBackend, module: nn.Module) -> dict[str, Tensor]:
    """Return the module's tensors that training changes: its parameters without the frozen ones, and its statistics."""
    tensors = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    if statistics := backend.models.statistics:
        tensors |= {name: buffer for name, buffer in module.named_buffers() if name in statistics}
    return tensors


def segment_batch_size(backend: TensorBackend, last: int) -> int:
    """Return how many rows a node evaluates at once in the blocks before `last`."""
    models = backend.models
    shape_before = models.cut_module.outline.shape_before if models.spec.factory else models.spec.shape_before
    values = max(prod(shape_before(index)) for index in range(last + 1))
    if len(output := shape_before(len(models.block_names))) > 1:  # scores for each token or pixel come back to it
        return rows_per_evaluation(backend.job, max(values, prod(output)), min_rows=1)
    return rows_per_evaluation(backend.job, values)


def forward_in_eval_mode(module: nn.Module, weights: Mapping[str, Tensor], value: Any) -> Tensor:
    """Return the module's output in evaluation mode with these weights."""
    module.eval()
    output: Tensor = functional_call(module, dict(weights), (value,))
    module.train()
    return output


def apply_optimiser_step(
    backend: TensorBackend, weights: Weights, gradients: Weights, opt: Weights | None, count_step: bool = True
) -> tuple[Weights, Weights]:
    """Take one optimiser step in place, and return the weights and the optimiser state.

    If `opt`, the optimiser state, is None, the optimiser starts fresh. Pass `count_step=False` if the same step
    continues on other weights with this state. Read-only weights are copied first (`Weights.own`).
    """
    weights = weights.own()
    opt = prepare_optimizer_state(opt)
    train = backend.job.train
    step_number = int(opt[STEP_COUNT_KEY]) + 1
    statistics = backend.models.statistics
    trained_gradients = [None if name in statistics else gradients.get(name) for name in weights]
    optimizer_step(weights.items(), trained_gradients, opt, train, train.lr, step_number)
    for name in statistics & weights.keys() & gradients.keys():
        weights[name].copy_(gradients[name])
    opt[STEP_COUNT_KEY] += int(count_step)
    return weights, opt


def require_finite_loss(loss: float, backend: TensorBackend) -> float:
    if not isfinite(loss):
        raise OpError(f"training diverged: the loss is {loss}; lower train.lr ({backend.job.train.lr:g})")
    return loss


def numbers_after_prefix(inputs: Mapping[str, Any], prefix: str) -> list[int]:
    """Return the numbers that follow `prefix` in the names, in ascending order: "rows2" gives 2."""
    return sorted(
        int(name.removeprefix(prefix))
        for name in inputs
        if name.removeprefix(prefix).isdecimal() and name.startswith(prefix)
    )
