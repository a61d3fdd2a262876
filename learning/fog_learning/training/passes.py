"""The forward and the backward pass of one segment of a cut model.

The backward pass has two halves. The segment below waits only for the gradient of the input; that of the weights can be computed while the
first one travels. The halves share no work. A user's own module is not taken apart: its first half does everything.

B rows, Z values at the cut (an example's shape there).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.functional import conv2d, linear

from fog_learning.core.torch_weights import Weights
from fog_learning.training.backends.tensors import TensorBackend


@dataclass(slots=True)
class Graph:
    """A forward pass whose backward is still to come. Never leaves the process."""

    output: Tensor
    parameters: dict[str, Tensor]
    layers: list[tuple[Tensor, dict[str, Tensor]]] = field(default_factory=list)
    """(output, parameters) of each layer with weights; empty for a user's own module."""
    inlets: dict[int, Tensor] = field(default_factory=dict)
    """slot -> input (B, Z) whose gradient goes back."""


@dataclass(slots=True)
class WeightGradients:
    """The second half of a backward pass. Never leaves the process."""

    known: Weights = field(default_factory=Weights)
    pending: list[tuple[Tensor, dict[str, Tensor], Tensor]] = field(default_factory=list)
    """(output, parameters, dl/doutput) of the layers that are still to do."""

    def take(self) -> Weights:
        """dl/dw by name. Call it once, before the weights change; it frees the graph."""
        known, self.known = self.known, Weights()
        while self.pending:
            output, parameters, gradient = self.pending.pop()
            known.update(_named(parameters, _gradients(output, list(parameters.values()), gradient)))
        return known


def forward(backend: TensorBackend, module: nn.Module, parameters: dict[str, Tensor], value: Any) -> Graph:
    """The module's forward pass on `value` with these parameters."""
    if backend.models.spec.factory:
        return Graph(functional_call(module, parameters, (value,)), parameters)
    outputs = []
    # with the channels last, torch 2.13 crashes in a GroupNorm's backward pass that is asked for the weights alone
    reorder = not any(isinstance(layer, nn.GroupNorm) for layer, _ in layers_of(module))
    for layer, names in layers_of(module):
        own = {short: parameters[name] for short, name in names.items() if name in parameters}
        if isinstance(layer, nn.Conv2d):
            value = _convolved(layer, value, reorder, **own)
        elif isinstance(layer, nn.Linear):
            value = linear(value, **own)
        else:
            value = functional_call(layer, own, (value,)) if own else layer(value)
        if own:
            outputs.append((value, {names[short]: parameter for short, parameter in own.items()}))
    return Graph(value, parameters, outputs)


def backward(graph: Graph, output: Tensor, gradient: Tensor | None = None, halve: bool = True) -> tuple[dict[int, Tensor], WeightGradients]:
    """(dl/dz by inlet, dl/dw). output: the loss, or the graph's output with its `gradient`. halve: dl/dw is computed when it is asked for.

    A parameter that the forward pass did not use has a gradient of 0.
    """
    inlets, count = list(graph.inlets.values()), len(graph.inlets)
    if halve and inlets and graph.layers:
        gradients = _gradients(output, [*inlets, *(value for value, _ in graph.layers)], gradient, retain=True)
        rest = WeightGradients(pending=[(*layer, part) for layer, part in zip(graph.layers, gradients[count:], strict=True)])
    else:
        gradients = _gradients(output, [*inlets, *graph.parameters.values()], gradient)
        rest = WeightGradients(_named(graph.parameters, gradients[count:]))
    graph.layers = []  # the host may hold a used graph until the next step
    return dict(zip(graph.inlets, gradients[:count], strict=True)), rest


_layers: WeakKeyDictionary[nn.Module, list[tuple[nn.Module, dict[str, str]]]] = WeakKeyDictionary()


def layers_of(module: nn.Module) -> list[tuple[nn.Module, dict[str, str]]]:
    """The layers of one of our models in the order in which they run, each with (a parameter's name in the layer -> its name in the model).

    Max pooling runs before its ReLU: values and gradients are the same, and the ReLU sees fewer values.
    """
    if module not in _layers:
        layers = _layers[module] = _flat(module, "")
        for at in range(len(layers) - 1):
            if isinstance(layers[at][0], nn.ReLU) and isinstance(layers[at + 1][0], nn.MaxPool2d):
                layers[at], layers[at + 1] = layers[at + 1], layers[at]
    return _layers[module]


def _flat(module: nn.Module, prefix: str) -> list[tuple[nn.Module, dict[str, str]]]:
    if isinstance(module, nn.Sequential):
        return [layer for name, child in module.named_children() for layer in _flat(child, f"{prefix}{name}.")]
    return [(module, {name: prefix + name for name, _ in module.named_parameters()})]


def _convolved(layer: nn.Conv2d, x: Tensor, reorder: bool, weight: Tensor, bias: Tensor) -> Tensor:
    """With the channels last in memory, a CPU convolves and pools float32 faster; that does not pay for reordering weights that outweigh the input."""
    last = reorder and x.is_cpu and x.dtype == torch.float32 and x.numel() > weight.numel()
    order = torch.channels_last if last else torch.contiguous_format
    return conv2d(x.to(memory_format=order), weight.to(memory_format=order), bias, layer.stride, layer.padding)


class _Seeded(torch.autograd.Function):
    """A scalar whose gradient with regard to `output` is `gradient`. torch's own `grad_outputs` imports sympy to compare two shapes."""

    @staticmethod
    def forward(context: Any, output: Tensor, gradient: Tensor) -> Tensor:
        context.gradient = gradient
        return output.new_zeros(())

    @staticmethod
    def backward(context: Any, *_: Tensor) -> tuple[Tensor, None]:
        return context.gradient, None


def _gradients(output: Tensor, wanted: list[Tensor], gradient: Tensor | None, retain: bool = False) -> Sequence[Tensor]:
    if gradient is not None:
        if gradient.stride() != output.stride():  # mixed memory formats take torch's slow paths
            gradient = torch.empty_like(output).copy_(gradient)
        output = _Seeded.apply(output, gradient)
    return torch.autograd.grad(output, wanted, retain_graph=retain, materialize_grads=True)


def _named(parameters: dict[str, Tensor], gradients: Sequence[Tensor]) -> Weights:
    """Row by row, as restored optimiser state is: in another memory format a step may round differently."""
    return Weights({name: gradient.cpu().contiguous() for name, gradient in zip(parameters, gradients, strict=True)})
