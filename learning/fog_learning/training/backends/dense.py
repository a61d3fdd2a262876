"""A fast path for networks of linear layers and ReLUs: cross-entropy gradients without an autograd graph.

It calls the same kernels as autograd, so the results are bit-identical. On a small model, autograd's bookkeeping costs
more than the kernels do. The kernels are private to torch. If one is missing, training falls back to autograd.
B is the batch size.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from fog_common.system.heap import MMAP_THRESHOLD_BYTES, allocate_recycled

_REDUCTION_MEAN: Final = 1
_IGNORE_INDEX: Final = -100
"""`reduction` and `ignore_index` of torch's cross entropy."""


class _Kernels(NamedTuple):
    nll: Any
    nll_backward: Any
    log_softmax_backward: Any
    relu_backward: Any


@cache
def _kernels() -> _Kernels:
    """Look up torch's private kernels. Raises AttributeError if one is missing."""
    aten = torch.ops.aten
    return _Kernels(
        aten.nll_loss_forward.default,
        aten.nll_loss_backward.default,
        torch._log_softmax_backward_data,
        aten.threshold_backward.default,
    )


def _allocate_gradient(template: Tensor) -> Tensor:
    """Allocate a gradient, in a recycled buffer if it is large.

    The heap does not keep blocks of MMAP_THRESHOLD_BYTES or more, so torch would fault in their pages on every step.
    """
    if template.nbytes < MMAP_THRESHOLD_BYTES:
        return torch.empty_like(template)
    return torch.frombuffer(allocate_recycled(template.nbytes), dtype=template.dtype).view(template.shape)


class DenseNetwork:
    """Linear layers with ReLUs between them. It shares the memory of `parameters`: each layer's weight and bias."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        detached = [tensor.detach() for tensor in parameters]
        self._layers = [(weight, weight.t(), bias) for weight, bias in zip(detached[::2], detached[1::2], strict=True)]
        self.uses_recycled_buffers = any(tensor.is_cpu and tensor.nbytes >= MMAP_THRESHOLD_BYTES for tensor in detached)
        """Whether some gradient is so large that its memory is reused from step to step (`allocate_recycled`)."""
        self._one = detached[0].new_ones(())
        self._kernels = _kernels()

    @classmethod
    def from_module(cls, module: nn.Module) -> DenseNetwork | None:
        """Wrap the module of a built-in model. Return None if it has other layers, or if torch lacks a kernel."""
        try:
            _kernels()
        except AttributeError:
            return None
        layers = [layer for layer in module.modules() if type(layer) not in (nn.Sequential, nn.Flatten)]
        expected_types = [nn.Linear, nn.ReLU] * (len(layers) // 2) + [nn.Linear]
        if [*map(type, layers)] != expected_types:
            return None
        return cls([*module.parameters()])

    def forward(self, x: Tensor) -> tuple[Tensor, list[Tensor]]:
        """Return the output (B, classes) for x (B, *input_shape), and the input of each layer."""
        inputs: list[Tensor] = []
        for _, transposed, bias in self._layers:
            inputs.append(x.relu_() if inputs else x.flatten(1))  # no ReLU comes before the first layer
            x = torch.addmm(bias, inputs[-1], transposed)
        return x, inputs

    def gradients(self, x: Tensor, y: Tensor) -> tuple[Tensor, list[Tensor | None]]:
        """Return the mean loss, and its gradients in the order of the module's parameters.

        `x` is (B, *input_shape). `y` holds either class indices (B,) as int64, or soft labels (B, classes).
        """
        x, inputs = self.forward(x)
        log_probs = x.log_softmax(1)
        if y.dim() == 2:
            grad_output = y / -len(y)
            loss = (log_probs * grad_output).sum()
        else:
            loss, total_weight = self._kernels.nll(log_probs, y, None, _REDUCTION_MEAN, _IGNORE_INDEX)
            grad_output = self._kernels.nll_backward(
                self._one, log_probs, y, None, _REDUCTION_MEAN, _IGNORE_INDEX, total_weight
            )
        return loss, self.backward(
            inputs, self._kernels.log_softmax_backward(grad_output, log_probs, 1, log_probs.dtype)
        )

    def backward(self, inputs: list[Tensor], grad_output: Tensor) -> list[Tensor | None]:
        """Backpropagate `grad_output`, and return the gradients in the order of the parameters.

        `inputs` is the list that `forward` returned. This call empties it.
        """
        gradients: list[Tensor | None] = []
        for weight, _, _ in reversed(self._layers):
            x = inputs.pop()
            gradients.append(grad_output.sum(0))  # of the bias, and next of the weight
            if self.uses_recycled_buffers:
                gradients.append(torch.mm(grad_output.t(), x, out=_allocate_gradient(weight)))
            else:
                gradients.append(grad_output.t().mm(x))
            if inputs:
                grad_output = self._kernels.relu_backward(grad_output.mm(weight), x, 0)
        return gradients[::-1]
