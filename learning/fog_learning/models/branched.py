"""A model of the zoo with side heads, as a torch module."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from torch import Tensor, nn

from fog_learning.models.spec import ModelSpec


class BranchedNetwork(nn.Module):
    """Its output is that of the main head. parts: by name, the blocks of the model and of its side heads."""

    def __init__(self, spec: ModelSpec, parts: Mapping[str, nn.Module]) -> None:
        super().__init__()
        self._blocks, self._heads = spec.block_names, {head.after: head for head in spec.exits}
        for name, part in parts.items():
            self.add_module(name, part)

    def forward(self, value: Tensor) -> Tensor:
        for name in self._blocks:
            value = self.get_submodule(name)(value)
        return value

    def weighted_outputs(self, value: Tensor) -> Iterator[tuple[float, Tensor]]:
        """(weight of its loss, (B, classes) scores) of each side head, and at last of the main head."""
        for name in self._blocks:
            value = self.get_submodule(name)(value)
            if (head := self._heads.get(name)) is not None:
                yield head.weight, self.get_submodule(head.spec.name)(value)
        yield 1.0, value
