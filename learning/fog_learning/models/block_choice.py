"""Chooses the blocks by which a job counts and names its cuts of a custom module. Imports torch.

The entries of an `nn.ModuleList` are blocks. But a job that version 0.3 could cut keeps its cut, and that version knew
only top-level blocks: `cut: 1` put a list that follows the first block into the front.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, Final

from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from fog_common.errors import ConfigError
from fog_learning.models.layers import Shape
from fog_learning.models.module_blocks import block_names, nested_blocks, probe_examples, top_level_blocks, trial_run
from fog_learning.models.module_outline import ModuleOutline, outline_module

_TAKE_A_SHAPE: Final = frozenset({"expand", "reshape", "view"})
_TAKE_THE_BATCH_SIZE: Final = frozenset({"gru", "lstm", "multi_head_attention_forward", "rnn_relu", "rnn_tanh"})


def outline_for_cuts(
    module: nn.Module, input_shape: Shape, named: Collection[str], cuts_of: Callable[[tuple[str, ...]], Sequence[int]]
) -> ModuleOutline:
    """Return the outline for a job that names these blocks. `cuts_of` gives its cuts, or raises ConfigError."""
    blocks = nested_blocks(module, named)
    if blocks != top_level_blocks(module):
        with suppress(ConfigError):
            names = block_names(module, input_shape)
            cuts = cuts_of(names)
            if not _uses_batch_size(module, input_shape):
                outline = outline_module(module, input_shape, names)
                if not outline.statistics and all(len(outline.training.crossing(cut)) == 1 for cut in cuts):
                    return outline
    return outline_module(module, input_shape, blocks)


def _uses_batch_size(module: nn.Module, input_shape: Shape) -> bool:
    """Whether `forward` passes the batch size to a function as a number, for which version 0.3 refused a module."""
    logs = []
    for size in (2, 3):
        examples = probe_examples(module, input_shape, size)
        with trial_run(input_shape), _ShapeLog(size) as log:
            module(examples)
        logs.append(log.numbers)
    return logs[0] != logs[1]


class _ShapeLog(TorchFunctionMode):
    def __init__(self, batch_size: int) -> None:
        super().__init__()
        self._batch_size = batch_size
        self.numbers: list[int] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        name = getattr(func, "__name__", "")
        if name in _TAKE_A_SHAPE:
            self.numbers += [leaf for leaf in tree_leaves(args) if isinstance(leaf, int)]
        elif name in _TAKE_THE_BATCH_SIZE:
            self.numbers.append(self._batch_size)
        return func(*args, **(kwargs or {}))
