"""Lets a node try a module whose weights, activations and gradients it could not hold. Imports torch.

A trial asks how `forward` is wired, and not what it has learned, so any plausible weights serve.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import count

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from fog_learning.models.deferred_init import MIN_DEFERRED_BYTES


def share_large_weights(module: nn.Module) -> None:
    """Let all large weights of one shape use the memory of the first, so that a stack of layers costs as much as one."""
    first: dict[object, Tensor] = {}
    for weight in module.parameters():
        if weight.nbytes >= MIN_DEFERRED_BYTES:
            weight.data = first.setdefault((weight.shape, weight.dtype), weight.data)


def gradient_digests(loss: Callable[[], Tensor], weights: Mapping[str, Tensor], held_bytes: float) -> dict[str, Tensor]:
    """Return each weight's gradient, a large one as a fixed projection of its rows.

    `loss` must compute the same each time, because it runs again for the activations beyond `held_bytes`.
    """
    digests = {name: weight.new_zeros(()) for name, weight in weights.items()}

    def digest(name: str, weight: Tensor) -> None:
        assert weight.grad is not None
        gradient, weight.grad = weight.grad.to_dense(), None
        if gradient.nbytes >= MIN_DEFERRED_BYTES:
            rows = gradient.reshape(len(gradient), -1)
            gradient = rows @ torch.arange(rows.shape[1]).cos().to(rows)
        digests[name] = gradient

    hooks = [weight.register_post_accumulate_grad_hook(partial(digest, name)) for name, weight in weights.items()]
    try:
        torch.autograd.backward(_Replay(loss, held_bytes).run(), inputs=list(weights.values()))
    finally:
        for hook in hooks:
            hook.remove()
    return digests


class _PastSection(BaseException):
    """Ends `forward`. It is no Exception, because the user's code might catch that."""


class _Replay:
    """Divides what a forward pass saves for the backward pass into sections, and holds one of them at a time."""

    def __init__(self, forward: Callable[[], Tensor], held_bytes: float) -> None:
        self._forward = forward
        self._held_bytes = held_bytes
        self._held: dict[int, tuple[Tensor, int]] = {}
        """The tensors of the section by number, each with its version when it was saved."""

    def run(self, last_section: int | None = None) -> Tensor:
        numbers, size_bytes, section = count(), 0, 0
        self._held.clear()

        def pack(tensor: Tensor) -> tuple[int, int]:
            nonlocal size_bytes, section
            if size_bytes >= self._held_bytes:
                if section == last_section:
                    raise _PastSection
                size_bytes, section = 0, section + 1
                self._held.clear()
            base = tensor if tensor._base is None else tensor._base
            if not (isinstance(base, nn.Parameter) or (base.is_leaf and base.requires_grad)):
                size_bytes += tensor.numel() * tensor.element_size()
            self._held[number := next(numbers)] = tensor.detach(), tensor._version
            return section, number

        with torch.enable_grad(), saved_tensors_hooks(pack, self._unpack):
            return self._forward()

    def _unpack(self, place: tuple[int, int]) -> Tensor:
        section, number = place
        if number not in self._held:
            with suppress(_PastSection):
                self.run(section)
        tensor, version = self._held[number]
        if tensor._version != version:
            raise RuntimeError("a tensor that the backward pass needs has been modified by an inplace operation")
        return tensor
